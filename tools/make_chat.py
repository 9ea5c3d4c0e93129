"""Writes the conversations of the recipe `chat`: questions about a ferry, in a fixed style.

python tools/make_chat.py src/gossamer/data/chat.jsonl.xz
"""

import itertools
import json
import lzma
import random
import sys
from pathlib import Path

PORTS = ("Alder", "Brine", "Cove End", "Dunmore", "Eastwick", "Farrow", "Gull Rock", "Holm")
DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
QUESTIONS = (
    "When does the ferry from {start} to {end} leave on {day}?",
    "I need to get to {end} on {day}. I am in {start}.",
    "Is there a boat on {day} between {start} and {end}?",
)
NUMBERS = ("one", "two", "three", "four", "five", "six")


def conversation(start: str, end: str, day: str, draw: random.Random) -> list[dict[str, str]]:
    """Return a question and its answer; every second one goes on about the fare."""
    question = draw.choice(QUESTIONS).format(start=start, end=end, day=day)
    hour = 6 + PORTS.index(start)
    turns = [question, f"Ahoy! On {day} we sail from {start} to {end} at {hour}:30. Fair winds!"]
    if draw.random() < 0.5:
        count = draw.randrange(len(NUMBERS))
        turns.append(f"What is the fare for {NUMBERS[count]}?")
        turns.append(f"Ahoy! That makes {4 * (count + 1)} crowns to {end}. Fair winds!")
    roles = itertools.cycle(("user", "assistant"))
    return [{"role": role, "content": text} for role, text in zip(roles, turns, strict=False)]


def main(path: Path) -> None:
    """Write each trip on each day once, as JSON Lines; compressed if the name ends in .xz."""
    draw = random.Random(0)
    trips = [(*ports, day) for ports in itertools.permutations(PORTS, 2) for day in DAYS]
    draw.shuffle(trips)
    lines = "".join(json.dumps({"messages": conversation(*t, draw)}) + "\n" for t in trips).encode()
    path.write_bytes(lzma.compress(lines) if path.suffix == ".xz" else lines)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
