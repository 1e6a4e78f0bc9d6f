"""Turns the runs of the benchmark `durable` into Markdown tables and SVG plots. It measures nothing."""

from collections import namedtuple
from html import escape
from math import floor, log10
from statistics import median

SUBJECT, MEMBERS = "Triune", 3
# `of` gives a side's metric from all its runs. It also gives the metric of a single run, for the range.
Metric = namedtuple("Metric", "file title of")


def middle(field):
    return lambda runs: median(run[field] for run in runs)


def per_operation(field, factor):
    """From the totals, because a median would leave out the few runs that include a checkpoint."""
    return lambda runs: sum(run[field] for run in runs) * factor / sum(run["operations"] for run in runs)


RATE = Metric("throughput", "Operations per second (more is better)", middle("rate"))
P50 = Metric("p50", "Median latency in ms (less is better)", middle("p50_ms"))
P99 = Metric("p99", "99th percentile of latency in ms (less is better)", middle("p99_ms"))
CPU = Metric("cpu", "CPU time of all servers in µs per operation (less is better)", per_operation("cpu_seconds", 1e6))
WRITTEN = Metric("written", "Bytes written per operation and member", per_operation("written_bytes", 1 / MEMBERS))
DEVICE = Metric("device", "Bytes at the disk per operation and member", per_operation("device_bytes", 1 / MEMBERS))


def report(records, out):
    """Prints the tables, and draws the plots into the directory `out`."""
    speeds = [record for record in records if "work" in record]
    if works := {work: group(runs, name) for work, runs in group(speeds, lambda run: run["work"]).items()}:
        print_speeds(works)
        for metric in RATE, P50, P99, CPU, WRITTEN, DEVICE:
            (out / f"{metric.file}.svg").write_text(plot(metric, works), encoding="utf-8")
    if windows := [record for record in records if "window_seconds" in record]:
        print_setbit(group(windows, name))
    if footprints := [record for record in records if "ready_seconds" in record]:
        print_footprints(group(footprints, name))
    for machine, runs in group(records, lambda run: run["machine"]).items():
        print(f"{', '.join(group(runs, lambda run: run['row']))}: {machine}.")


def name(run):
    return ", ".join(filter(None, (run["server"], run["variant"])))


def group(runs, key):
    groups = {}
    for run in runs:
        groups.setdefault(key(run), []).append(run)
    return groups


def number(value):
    """Three significant digits."""
    if value <= 0:
        return "0"
    decimals = 2 - floor(log10(value))
    return f"{round(value, decimals):,.{min(max(decimals, 0), 3)}f}"


def pairs(sides):
    """Yields each side of Triune with each of its peers. A peer that has the same variant is compared in that one."""
    for ours in (runs for runs in sides.values() if runs[0]["server"] == SUBJECT):
        for server, theirs in group(sum(sides.values(), []), lambda run: run["server"]).items():
            variants = group(theirs, lambda run: run["variant"])
            if server != SUBJECT:
                yield ours, variants.get(ours[0]["variant"], variants[""])


def print_table(head, lines):
    print(f"| {' | '.join(head)} |\n|---|{'--:|' * (len(head) - 1)}")
    for cells in lines:
        print(f"| {' | '.join(cells)} |")
    print()


def ratio(field, our_runs, their_runs):
    ratios = [ours[field] / theirs[field] for ours, theirs in zip(our_runs, their_runs)]
    return f"{median(ratios):.2f} × ({min(ratios):.2f}–{max(ratios):.2f} in {len(ratios)})"


def print_speeds(works):
    def line(work, *both):
        yield ", ".join(filter(None, (work, both[0][0]["variant"])))
        yield both[1][0]["server"]
        yield from (number(RATE.of(runs)) for runs in both)
        yield ratio("rate", *both)
        yield from (f"{number(P50.of(runs))} / {number(P99.of(runs))}" for runs in both)
        yield ratio("p99_ms", *both)
        yield from (number(CPU.of(runs)) for runs in both)
        yield f"{CPU.of(both[0]) / CPU.of(both[1]):.2f} ×"
        yield from (f"{WRITTEN.of(runs):,.0f} ({DEVICE.of(runs):,.0f})" for runs in both)
        yield from (runs[0]["sync"] for runs in both)

    head = ["work", "against", "per second", "baseline", "ratio (range in pairs)", "p50 / p99 in ms", "baseline"]
    head += ["ratio of p99", "CPU in µs", "baseline", "ratio of CPU"]
    head += ["bytes written (at the disk)", "baseline", "syncs before the reply", "baseline"]
    print_table(head, (line(work, *both) for work, sides in works.items() for both in pairs(sides)))
    print(
        "Rates, ratios and latencies are medians. CPU time covers all servers, and bytes are for one member. Both are"
    )
    print("totals of all runs, divided by their operations. The disk's own count includes the file system's journal.\n")


def print_setbit(sides):
    def per_second(field, windows):
        return sum(window[field] for window in windows) / sum(window["window_seconds"] for window in windows)

    def line(server, windows):
        yield from (server, f"{sum(window['window_seconds'] for window in windows):.0f}")
        yield number(per_second("operations", windows))
        for field in "written_bytes", "device_bytes":
            singles = [per_second(field, [window]) / 1e6 for window in windows]
            yield f"{per_second(field, windows) / 1e6:.2f} ({min(singles):.2f}–{max(singles):.2f} in {len(singles)})"
        yield f"{per_second('written_bytes', windows) / 1e6 / MEMBERS:.2f}"

    head = ["SETBIT on 50 bitmaps of 1 MiB", "seconds", "per second", "MB/s written by all members (range in windows)"]
    print_table([*head, "at the disk", "by one member"], (line(*side) for side in sides.items()))


def print_footprints(sides):
    def line(server, runs):
        yield from (server, f"{runs[0]['keys']:,}")
        for field in "filled_memory", "filled_disk", "loaded_memory", "loaded_disk":
            yield number(max(run[f"{field}_bytes"] for run in runs) / 2**20)
        seconds = [run["ready_seconds"] for run in runs]
        yield f"{median(seconds):.2f} ({min(seconds):.2f}–{max(seconds):.2f} in {len(seconds)})"

    head = ["largest member", "keys", "memory in MiB", "disk in MiB", "most memory under load", "most disk under load"]
    print_table([*head, "seconds until ready after kill -9 (range in runs)"], (line(*side) for side in sides.items()))


def plot(metric, works):
    """A bar for each side, with a line over the range of its runs. Each work has its own scale, which starts at 0."""
    left, length, y = 160, 440, 24

    def text(x, content, attributes=""):
        return f'<text x="{x:.0f}" y="{y}" {attributes}>{escape(content)}</text>'

    shapes = [text(12, metric.title, 'font-size="16" font-weight="bold"')]
    y += 18
    shapes.append(text(12, "Each work has its own scale. A line shows the range of the runs.", 'fill="#555"'))
    for work, sides in works.items():
        singles = {side: [metric.of([run]) for run in runs] for side, runs in sides.items()}
        # Reads write nothing.
        if metric in (WRITTEN, DEVICE) and max(map(max, singles.values())) < 10:
            continue
        scale = length / max(map(max, singles.values()))
        y += 28
        shapes.append(text(12, work, 'font-weight="bold"'))
        for side, runs in sorted(sides.items(), key=lambda item: item[1][0]["server"] != SUBJECT):
            y += 19
            value, low, high = metric.of(runs), left + min(singles[side]) * scale, left + max(singles[side]) * scale
            colour = "#3b82c4" if runs[0]["server"] == SUBJECT else "#b4b9c0"
            shapes.append(text(left - 8, side, 'text-anchor="end"'))
            shapes.append(f'<rect x="{left}" y="{y - 12}" width="{value * scale:.1f}" height="15" fill="{colour}"/>')
            shapes.append(f'<path d="M{low:.1f} {y - 4.5}H{high:.1f}" stroke="black"/>')
            shapes.append(text(high + 6, number(value)))
    size = f'width="{left + length + 80}" height="{y + 16}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    return "\n".join(
        [head, f"<title>{escape(metric.title)}</title>", f'<rect {size} fill="white"/>', *shapes, "</svg>\n"]
    )
