"""Makes the pictures of the documentation from real runs: `python docs/gallery/make.py [FOLDER]`.

It runs the commands of `docs/gallery.md`, so that the two cannot differ. Runs that `FOLDER` already has are kept.
"""

import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from PIL import Image, ImageSequence
from playwright.sync_api import sync_playwright

DOCS = Path(__file__).resolve().parents[1]
# Commands for the pictures on other pages.
OTHERS = (
    "fedsim report quickstart",
    "fedsim run scenarios/clusters.yaml --folder clusters",
    "fedsim plot clusters --metric test_accuracy --against cluster_seconds --out clusters.png",
    "fedsim plot clients --metric partition --out partition.png",
    "fedsim plot quickstart --width text --out paper.png",
)
# The report of each picture, and the first and the last element that it shows.
PAGES = {
    "page": ("quickstart", "header", "#graph"),
    "clients": ("clients", "header", "#clients"),
    "search": ("search", "#tuning", "#tuning"),
    "stragglers": ("stragglers", "header", "#graph"),
    "divergence": ("divergence", "header", "#unfinished"),
}


def run_commands(folder: Path) -> None:
    for line in [*re.findall(r"^fedsim .+", (DOCS / "gallery.md").read_text(encoding="utf-8"), re.M), *OTHERS]:
        words = [str(DOCS.parent / word) if word.endswith(".yaml") else word for word in shlex.split(line)]
        if not ("--folder" in words and (folder / words[-1]).exists()):
            subprocess.run([sys.executable, "-m", *words], cwd=folder, check=True, stdout=subprocess.DEVNULL)


def take_screenshots(folder: Path) -> None:
    quiet = [f"--disable-{what}" for what in ("background-networking", "component-update", "sync", "quic", "gpu")]
    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=shutil.which("chromium"), args=quiet)
        page = browser.new_page(viewport={"width": 1200, "height": 2400}, device_scale_factor=1.25)
        for name, (study, first, last) in PAGES.items():
            page.goto((folder / study / "report.html").as_uri())
            page.wait_for_timeout(2500)
            top, bottom = (page.locator(element).bounding_box() for element in (first, last))
            clip = {"x": 16, "y": top["y"] - 12, "width": 1168, "height": bottom["y"] + bottom["height"] - top["y"] + 24}
            page.screenshot(path=folder / f"{name}.png", clip=clip)


def store(folder: Path) -> None:
    for picture in folder.glob("*.png"):
        # A palette makes the files three times smaller.
        image = Image.open(picture).convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE, 2, dither=Image.Dither.NONE)
        image.save(DOCS / "pictures" / picture.name, optimize=True)
    for film in folder.glob("*.gif"):
        frames = [frame.convert("RGB") for frame in ImageSequence.Iterator(Image.open(film))][::4]
        first, *rest = (frame.quantize(64, Image.Quantize.MAXCOVERAGE, 2, dither=Image.Dither.NONE) for frame in frames)
        durations = [350] * len(rest) + [2000]
        first.save(DOCS / "pictures" / film.name, save_all=True, append_images=rest, duration=durations, loop=0)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        runs = Path(sys.argv[1] if len(sys.argv) > 1 else scratch).resolve()
        for step in (run_commands, take_screenshots, store):
            step(runs)
