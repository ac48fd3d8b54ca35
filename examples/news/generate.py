#!/usr/bin/env python3
"""Generates the news platform's data for `atoll load`: users.csv, articles.csv, reads.csv and media/.

The same scale always gives the same files. Every file name in articles.csv exists in media/.
"""

import argparse
import csv
import math
import random
import struct
import sys
import zlib
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from pathlib import Path

Row = dict[str, object]

FIRST_DAY = datetime(2026, 1, 1)
PERIOD = timedelta(days=90)
# Lower IDs are left for the readings that checks.http posts.
FIRST_READ_ID = 1001
IMAGE_WIDTH, IMAGE_HEIGHT = 64, 48

GIVEN_NAMES = ["Ada", "Bo", "Elena", "Fang", "Grace", "Hao", "Iris", "Jun", "Kai", "Mei", "Noor", "Tao"]
FAMILY_NAMES = ["Wang", "Li", "Zhang", "Liu", "Chen", "Yang", "Chan", "Wong", "Lam", "Cheung", "Ho", "Ng"]
VERBS = ["Measuring", "Building", "Understanding", "Predicting", "Repairing", "Mapping"]
TOPICS = ["batteries", "bridges", "chips", "corals", "databases", "galaxies", "glaciers", "lasers", "robots", "storms"]
PLACES = ["Beijing", "Hong Kong", "Shenzhen", "Singapore", "Nairobi", "Lima", "Oslo", "Tokyo"]


class Random(random.Random):
    """Helpers built on random(), the only method whose sequence Python keeps the same in all versions."""

    def below(self, limit: int) -> int:
        return int(self.random() * limit)

    def chance(self, percent: int) -> bool:
        return self.below(100) < percent

    def pick(self, words: Sequence[str]) -> str:
        return words[self.below(len(words))]

    def person(self) -> str:
        return f"{self.pick(GIVEN_NAMES)} {self.pick(FAMILY_NAMES)}"


def timestamp(periods: float) -> str:
    """Formats the timestamp that is the given number of periods after the first day."""
    return (FIRST_DAY + PERIOD * periods).isoformat(" ", "seconds")


def png(rng: Random, frames: int) -> bytes:
    """Draws diagonal stripes in a random colour. With several frames, the result is an animated PNG."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    def pixels(frame: int) -> bytes:
        # One bit per pixel. Each line starts with its filter type, 0.
        lines = (b"\0" + bytes([0xF0F0 >> (y + frame) % 8 & 0xFF]) * (IMAGE_WIDTH // 8) for y in range(IMAGE_HEIGHT))
        # Level 0, because compressed bytes depend on the zlib implementation.
        return zlib.compress(b"".join(lines), 0)

    out = b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", struct.pack(">2I5B", IMAGE_WIDTH, IMAGE_HEIGHT, 1, 3, 0, 0, 0))
    out += chunk(b"PLTE", bytes([255, 255, 255, rng.below(200), rng.below(200), rng.below(200)]))
    out += chunk(b"acTL", struct.pack(">2I", frames - 1, 0)) if frames > 1 else b""
    out += chunk(b"IDAT", pixels(0))
    # The first frame is the still image; the others are played for 1/10 s each.
    for frame in range(1, frames):
        out += chunk(b"fcTL", struct.pack(">5I2H2B", 2 * frame - 2, IMAGE_WIDTH, IMAGE_HEIGHT, 0, 0, 1, 10, 0, 0))
        out += chunk(b"fdAT", struct.pack(">I", 2 * frame - 1) + pixels(frame))
    return out + chunk(b"IEND", b"")


def users(count: int) -> Iterator[Row]:
    rng = Random(1)
    for n in range(count):
        yield {
            "uid": f"u{n}",
            "name": rng.person(),
            "gender": rng.pick(["female", "male"]),
            "email": f"u{n}@example.org",
            "phone": f"+86 10 {rng.below(10**8):08}",
            "dept": f"dept{rng.below(20)}",
            "grade": f"grade{1 + rng.below(4)}",
            "language": rng.pick(["en", "zh"]),
            "region": "Beijing" if rng.chance(60) else "Hong Kong",
            "role": f"role{rng.below(3)}",
            "prefer_tags": f"{rng.pick(TOPICS)};{rng.pick(TOPICS)}",
            "obtained_credits": rng.below(100),
            "created": timestamp(-4 * rng.random()),
        }


def articles(count: int, media: Path) -> Iterator[Row]:
    """Yields the articles, and writes the text, image and video of each to `media`."""

    def store(name: str, content: bytes) -> str:
        (media / name).write_bytes(content)
        return name

    rng = Random(2)
    for n in range(count):
        topic, author = rng.pick(TOPICS), rng.person()
        title = f"{rng.pick(VERBS)} {topic} in {rng.pick(PLACES)}"
        abstract = f"{author} reports on recent work with {topic}."
        yield {
            "aid": f"a{n}",
            "title": title,
            "category": "science" if rng.chance(45) else "technology",
            "abstract": abstract,
            "tags": f"{topic};{rng.pick(TOPICS)}",
            "authors": author,
            "language": rng.pick(["en", "zh"]),
            "text": store(f"text_a{n}.txt", f"{title}\n\n{abstract}\n".encode()),
            "image": store(f"image_a{n}.png", png(rng, frames=1)),
            "video": store(f"video_a{n}.png", png(rng, frames=9)) if n % 20 == 0 else None,
            "created": timestamp(-rng.random()),
        }


def reads(count: int, user_count: int, article_count: int) -> Iterator[Row]:
    rng = Random(3)
    for n in range(count):
        yield {
            "rid": FIRST_READ_ID + n,
            "uid": f"u{rng.below(user_count)}",
            # Skewed, so that a few articles are popular.
            "aid": f"a{int(rng.random() ** 3 * article_count)}",
            "read_at": timestamp((n + rng.random()) / count),
            "read_time_s": 5 + rng.below(300),
            "agree": rng.chance(33),
            "comment": rng.chance(10),
            "share": rng.chance(5),
        }


def write_csv(path: Path, rows: Iterable[Row]) -> None:
    count = 0
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        for count, row in enumerate(rows, start=1):
            if count == 1:
                writer.writerow(row.keys())
            writer.writerow(row.values())
    print(f"{path}: {count} rows")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="the output directory; it is created if it does not exist")
    parser.add_argument(
        "--scale",
        type=float,
        default=0.02,
        help="1 is 10,000 users, 10,000 articles and 1,000,000 readings (default: %(default)s)",
    )
    args = parser.parse_args()
    if not 0 < args.scale < math.inf:
        parser.error("--scale must be a positive number")
    user_count, article_count, read_count = (max(10, round(n * args.scale)) for n in (10_000, 10_000, 1_000_000))

    media = args.directory / "media"
    try:
        media.mkdir(parents=True, exist_ok=True)
        write_csv(args.directory / "users.csv", users(user_count))
        write_csv(args.directory / "articles.csv", articles(article_count, media))
        write_csv(args.directory / "reads.csv", reads(read_count, user_count, article_count))
    except OSError as error:
        sys.exit(f"{parser.prog}: {error}")
    print(f"{media}: {sum(1 for _ in media.iterdir())} files")


if __name__ == "__main__":
    main()
