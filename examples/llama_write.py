"""Generate text with a model that one of the examples `llama_*.py` has trained.

python examples/llama_write.py runs/llama "ROMEO:"
"""

import sys

import small_llama
from transformers import AutoModelForCausalLM


def main(folder: str, prompt: str) -> None:
    model = AutoModelForCausalLM.from_pretrained(f"{folder}/worker-000/model")
    tokenizer = small_llama.make_tokenizer(small_llama.shipped_text())
    inputs = tokenizer(prompt, return_tensors="pt", return_token_type_ids=False)
    tokens = model.generate(**inputs, max_new_tokens=60, do_sample=True, top_k=40)
    print(tokenizer.decode(tokens[0]))


if __name__ == "__main__":
    main(*sys.argv[1:3])
