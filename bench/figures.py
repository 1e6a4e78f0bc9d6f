"""Writes the figures of bench/figures.toml into README.md, docs/results.md and docs/plots. It measures nothing.

In each page, it replaces the text between the comments `<!-- figures -->` and `<!-- end -->`.
"""

import re
import tomllib
from dataclasses import dataclass
from html import escape
from math import isnan

from support import ROOT

GENERATED = re.compile(r"(?<=<!-- figures -->\n).*?(?=<!-- end -->)", re.S)
PLOTS = {"throughput": "Throughput: more is better", "costs": "Time, CPU and memory: less is better"}
# In pixels: the width of a plot, where its bars begin, and the length of the longer bar of a pair.
WIDTH, LEFT, LENGTH = 720, 170, 450
STYLE = """<style>
  svg { --paper: #fff; --ink: #1f2328; --triune: #3b82c4; --baseline: #b4b9c0 }
  @media (prefers-color-scheme: dark) {
    svg { --paper: #161b22; --ink: #e6edf3; --triune: #58a6ff; --baseline: #59636e }
  }
  text { font: 14px Helvetica, Arial, sans-serif; fill: var(--ink) }
  .title { font-size: 17px; font-weight: bold } .name { font-weight: bold } .side { text-anchor: end }
  .paper { fill: var(--paper) } .triune { fill: var(--triune) } .baseline { fill: var(--baseline) }
</style>"""


@dataclass
class Figure:
    name: str
    triune: float
    baseline: float
    server: str
    detail: str
    command: str
    plot: str
    unit: str = ""
    readme: bool = False

    def is_measured(self):
        return not isnan(self.triune + self.baseline)

    def text(self, value):
        return f"{value:,}\N{NO-BREAK SPACE}{self.unit}".strip()

    def cells(self):
        """The name, both values with the better one in bold, and what the baseline is."""
        values = self.triune, self.baseline
        best = max(values) if self.plot == "throughput" else min(values)
        texts = [f"**{self.text(value)}**" if value == best else self.text(value) for value in values]
        return [self.name, *(texts if self.is_measured() else ["TBD", "TBD"]), f"{self.server} {self.detail}"]


def table(figures, has_commands):
    head = ["measurement", "Triune", "baseline", "about the baseline"]
    rule = "|---|--:|--:|---|"
    rows = [figure.cells() for figure in figures]
    if has_commands:
        head.append("command")
        rule += "---|"
        rows = [[*row, f"`{figure.command}`"] for row, figure in zip(rows, figures)]
    head_line, *lines = (f"| {' | '.join(cells)} |" for cells in [head, *rows])
    return "\n".join([head_line, rule, *lines])


def plot(title, figures):
    """A pair of bars for each figure. Each pair has its own scale, which starts at 0."""
    y = 28
    shapes = [f'<text x="16" y="{y}" class="title">{title}</text>']
    for figure in figures:
        y += 32
        shapes.append(f'<text x="16" y="{y}" class="name">{escape(figure.name.replace("`", ""))}</text>')
        for kind, side, value in ("triune", "Triune", figure.triune), ("baseline", figure.server, figure.baseline):
            y += 20
            length = LENGTH * value / max(figure.triune, figure.baseline)
            shapes.append(f'<text x="{LEFT - 8}" y="{y}" class="side">{escape(side)}</text>')
            shapes.append(f'<rect x="{LEFT}" y="{y - 13}" width="{length:.1f}" height="16" class="{kind}"/>')
            shapes.append(f'<text x="{LEFT + length + 6:.0f}" y="{y}">{figure.text(value)}</text>')
    size = f'width="{WIDTH}" height="{y + 18}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {y + 18}" role="img">'
    return "\n".join([head, f"<title>{title}</title>", STYLE, f'<rect {size} class="paper"/>', *shapes, "</svg>\n"])


def fill(path, text):
    page = ROOT / path
    filled, count = GENERATED.subn(lambda _: f"\n{text}\n\n", page.read_text(encoding="utf-8"))
    assert count == 1, f"{path} must have one place for the figures"
    page.write_text(filled, encoding="utf-8")


def main():
    recorded = tomllib.loads((ROOT / "bench/figures.toml").read_text(encoding="utf-8"))
    figures = [Figure(**fields) for fields in recorded["figure"]]
    fill("README.md", table([figure for figure in figures if figure.readme], has_commands=False))
    fill("docs/results.md", f"{table(figures, has_commands=True)}\n\n{recorded['conditions']}")
    for name, title in PLOTS.items():
        shown = [figure for figure in figures if figure.plot == name and figure.is_measured()]
        (ROOT / f"docs/plots/{name}.svg").write_text(plot(title, shown), encoding="utf-8")


if __name__ == "__main__":
    main()
