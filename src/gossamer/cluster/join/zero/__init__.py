"""DeepSpeed inside a site. No other folder knows its objects, and this one does not import it."""
