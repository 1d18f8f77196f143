"""The values of the `compression` benchmarks. The real ones come from packages, which are downloaded with npm and apt-get."""

import json
import random
import re
import subprocess


def download(directory):
    if not (directory / "doc").exists():
        directory.mkdir(parents=True, exist_ok=True)
        script = "npm pack -s vega-datasets@2.11.0; tar xzf vega-*.tgz; apt-get download -qq python3.11-doc; dpkg -x python3*.deb doc"
        subprocess.run(["sh", "-ec", script], cwd=directory, check=True, stdout=subprocess.DEVNULL)


def earthquakes(directory):
    """Returns 1,707 objects from the GeoJSON API of the US Geological Survey."""
    features = json.loads((directory / "package/data/earthquakes.json").read_bytes())["features"]
    return [json.dumps(feature, separators=(",", ":")).encode() for feature in features]


def fragments(directory):
    """Returns paragraphs from Python's manual."""
    pages = sorted(directory.glob("doc/**/html/library/*.html"))
    paragraphs = (found for page in pages for found in re.findall(rb"<p>.*?</p>", page.read_bytes(), re.DOTALL))
    return [paragraph for paragraph in paragraphs if 400 <= len(paragraph) <= 2000]


def session(rng):
    """Generates a PHP session with random tokens."""
    system = rng.choice(["Windows NT 10.0; Win64; x64", "Macintosh; Intel Mac OS X 10_15_7", "X11; Linux x86_64"])
    fields = {
        "csrf_token": rng.randbytes(20).hex(),
        "user_id": rng.randrange(10**7),
        "email": f"{rng.randbytes(4).hex()}@example.com",
        "locale": rng.choice(["en_US", "de_DE", "fr_FR", "ja_JP"]),
        "address": ".".join(map(str, rng.randbytes(4))),
        "user_agent": f"Mozilla/5.0 ({system}) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/{rng.randrange(110, 140)}.0.0.0 Safari/537.36",
        "previous_url": f"https://shop.example.com/products/{rng.randrange(10**5)}?page={rng.randrange(9)}",
        "last_activity": 1_790_000_000 + rng.randrange(10**6),
        "password_hash": rng.randbytes(32).hex(),
        **{f"cart_item_{index}": f"SKU-{rng.randrange(10**6)}" for index in range(rng.randrange(6))},
    }
    return "".join(f'{name}|s:{len(str(value))}:"{value}";' for name, value in fields.items()).encode()


def generated_object(rng):
    fields = {"id": rng.randbytes(8).hex(), **{f"property_{index}": rng.randrange(10**4) for index in range(35)}}
    return json.dumps(fields, separators=(",", ":")).encode()


def generated_fragment(rng):
    links = (f'<a class="reference" href="page{rng.randrange(100)}.html">section {rng.randrange(100)}</a>' for _ in range(12))
    return f"<p>{', '.join(links)}</p>".encode()


def load(directory, count):
    """Returns the key prefix and the shuffled values of each set, by title. A generated set has `count` values.

    The real values are downloaded to `directory`. If it is None, generated ones replace them.
    """
    rng = random.Random(1)
    sessions = [session(rng) for _ in range(count)]

    if directory:
        download(directory)
        sets = {"JSON": (b"json", earthquakes(directory)), "HTML": (b"html", fragments(directory))}
    else:
        sets = {
            "generated JSON": (b"json", [generated_object(rng) for _ in range(count)]),
            "generated HTML": (b"html", [generated_fragment(rng) for _ in range(count)]),
        }

    sets["sessions"] = (b"session", sessions)
    sets = {title: (prefix, rng.sample(values, len(values))) for title, (prefix, values) in sets.items()}
    sets["random bytes"] = (b"random", [rng.randbytes(700) for _ in range(count)])
    return sets
