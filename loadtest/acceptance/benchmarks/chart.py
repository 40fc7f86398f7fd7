"""Bar charts as self-contained SVG. They have their own background, which follows the reader's colour scheme."""

import math
from dataclasses import dataclass
from html import escape

PANEL_WIDTH, LABEL_WIDTH, AXIS_WIDTH, ROW_HEIGHT = 390, 150, 185, 20
# The height of a panel's title, and of its axis with the margin below.
ABOVE, BELOW = 36, 44
COLUMNS = 2

STYLE = """
svg { --paper: #fff; --ink: #1f2328; --grid: #d1d9e0; --own: #0969da; --other: #8c959f }
@media (prefers-color-scheme: dark) {
  svg { --paper: #0d1117; --ink: #e6edf3; --grid: #3d444d; --own: #4493f8; --other: #768390 }
}
text { font: 12px system-ui, sans-serif; fill: var(--ink, #1f2328) }
line { stroke: var(--grid, #d1d9e0) }
.title { font-size: 13px; font-weight: 600 }
.tick { font-size: 11px; text-anchor: middle }
.label { text-anchor: end }
.paper { fill: var(--paper, #fff) }
.own { fill: var(--own, #0969da) }
.other { fill: var(--other, #8c959f) }
"""


@dataclass(frozen=True)
class Bar:
    label: str
    value: float
    is_hayloft: bool = True
    # Shown instead of the value.
    note: str = ""


@dataclass(frozen=True)
class Panel:
    title: str
    unit: str
    bars: list[Bar]


def number(value: float) -> str:
    """Whole numbers from 10, with separators, and two decimals below."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.2f}"


def ticks(largest: float) -> list[float]:
    """At most five round values, from zero to at least `largest`."""
    if largest <= 0:
        return [0.0, 1.0]
    magnitude = 10.0 ** math.floor(math.log10(largest / 4))
    step = next(factor * magnitude for factor in (1, 2, 2.5, 5, 10) if 4 * factor * magnitude >= largest)
    return [index * step for index in range(math.ceil(largest / step) + 1)]


def draw(panel: Panel) -> list[str]:
    axis = ticks(max(bar.value for bar in panel.bars))
    bottom = ABOVE + ROW_HEIGHT * len(panel.bars)
    parts = [f'<text class="title" x="12" y="24">{escape(panel.title)}</text>']
    for tick in axis:
        x = LABEL_WIDTH + AXIS_WIDTH * tick / axis[-1]
        parts.append(f'<line x1="{x:.0f}" x2="{x:.0f}" y1="{bottom}" y2="{bottom + 5}"/>')
        parts.append(f'<text class="tick" x="{x:.0f}" y="{bottom + 17}">{tick:,g}</text>')
    parts.append(f'<line x1="{LABEL_WIDTH}" x2="{LABEL_WIDTH + AXIS_WIDTH}" y1="{bottom}" y2="{bottom}"/>')
    parts.append(f'<text class="tick" x="{LABEL_WIDTH + AXIS_WIDTH // 2}" y="{bottom + 32}">{escape(panel.unit)}</text>')
    for row, bar in enumerate(panel.bars):
        y, width = ABOVE + ROW_HEIGHT * row, AXIS_WIDTH * bar.value / axis[-1]
        colour = "own" if bar.is_hayloft else "other"
        parts.append(f'<text class="label" x="{LABEL_WIDTH - 6}" y="{y + 12}">{escape(bar.label)}</text>')
        parts.append(f'<rect class="{colour}" x="{LABEL_WIDTH}" y="{y}" width="{width:.1f}" height="15"/>')
        parts.append(f'<text x="{LABEL_WIDTH + width + 5:.0f}" y="{y + 12}">{escape(bar.note) or number(bar.value)}</text>')
    return parts


def svg(title: str, panels: list[Panel]) -> str:
    """The panels in a grid, each with its own axis."""
    panel_height = ABOVE + ROW_HEIGHT * max(len(panel.bars) for panel in panels) + BELOW
    width, height = PANEL_WIDTH * min(len(panels), COLUMNS), panel_height * math.ceil(len(panels) / COLUMNS)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">',
        f"<title>{escape(title)}</title>",
        f"<style>{STYLE}</style>",
        f'<rect class="paper" width="{width}" height="{height}" rx="6"/>',
    ]
    for index, panel in enumerate(panels):
        row, column = divmod(index, COLUMNS)
        parts += [f'<g transform="translate({column * PANEL_WIDTH} {row * panel_height})">', *draw(panel), "</g>"]
    return "\n".join([*parts, "</svg>\n"])
