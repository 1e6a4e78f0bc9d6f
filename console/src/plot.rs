//! Draws up to an hour as SVG, with a line for each member, or one for the lag of a source.
//!
//! A plot also carries its values as text, which `plots.js` shows under the pointer.

use std::collections::BTreeMap;
use std::ops::Range;

use maud::{Markup, PreEscaped, html};
use plotters::prelude::*;

use crate::cluster::{Cluster, Member};
use crate::report::{HISTORY_MS, Point, SAMPLE_INTERVAL, SLOT_MS};
use crate::text::{decimal, delay, utc};

/// What a plot shows of the points.
#[derive(Clone, Copy)]
pub(crate) enum Quantity {
    /// A line for each member, and a thick grey one for their sum.
    Rate,
    /// The 99th percentile as a thick line, and the median as a thin one.
    Latency,
}

/// Draws the plots of one cluster, all over the same time.
pub(crate) struct Plotter<'a> {
    cluster: &'a Cluster,
    /// The time that the plots cover.
    pub(crate) span_ms: u64,
}

/// One value over time.
struct Line {
    colour: RGBColor,
    width: u32,
    /// Pairs of Unix time in ms and value.
    values: Vec<(u64, f32)>,
}

impl<'a> Plotter<'a> {
    /// Chooses the shortest span that has all points, so that the plots of a new cluster are not nearly empty.
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        let firsts = cluster.members.iter().flat_map(|member| member.series.values()).filter_map(|it| it.front());
        let age_ms = firsts.map(|point| cluster.at_ms.saturating_sub(point.at_ms)).max().unwrap_or(0);
        let mut spans_ms = [5, 15, 30].into_iter().map(|minutes| minutes * 60_000);
        Self { cluster, span_ms: spans_ms.find(|span_ms| age_ms <= *span_ms).unwrap_or(HISTORY_MS) }
    }

    pub(crate) fn plot(&self, caption: &str, series: &str, quantity: Quantity) -> Markup {
        let mut lines = Vec::new();
        // The text for each member, by the slot.
        let mut texts = BTreeMap::<u64, Vec<String>>::new();
        if matches!(quantity, Quantity::Rate) {
            let values = self.total_rates(series);
            for (at_ms, rate) in &values {
                texts.insert(at_ms / SLOT_MS, vec![format!("total  {}/s", decimal(*rate))]);
            }
            lines.push(Line { colour: GREY, width: 4, values });
        }
        for (index, member) in self.cluster.members.iter().enumerate() {
            let points = self.points(member, series);
            let line = |width, value: fn(&Point) -> Option<f32>| {
                let values = points.iter().filter_map(|point| Some((point.at_ms, value(point)?))).collect();
                Line { colour: colour(index), width, values }
            };
            match quantity {
                Quantity::Rate => lines.push(line(2, |point| Some(point.rate))),
                Quantity::Latency => lines.extend([line(1, |point| point.p50_ms), line(2, |point| point.p99_ms)]),
            }
            for point in points {
                let text = quantity.describe(point).map(|text| format!("{}  {text}", member.name));
                texts.entry(point.at_ms / SLOT_MS).or_default().extend(text);
            }
        }
        self.figure(caption, &lines, &texts)
    }

    /// Plots the longest lag that the leader has found in each slot.
    pub(crate) fn source_lag(&self, source: &str) -> Markup {
        let now_ms = self.cluster.at_ms;
        let slots = self.cluster.source_lags.get(source).into_iter().flatten();
        let points = slots.map(|(slot, lag_ms)| (now_ms.min(slot * SLOT_MS + SLOT_MS - 1), *lag_ms));
        let points = Vec::from_iter(points.filter(|(at_ms, _)| now_ms - at_ms <= self.span_ms));
        let has_seconds = points.iter().any(|(_, lag_ms)| *lag_ms >= 1_000);
        let (caption, unit_ms) = if has_seconds { ("Lag (s)", 1_000.0) } else { ("Lag (ms)", 1.0) };
        let values = points.iter().map(|(at_ms, lag_ms)| (*at_ms, *lag_ms as f32 / unit_ms)).collect();
        let texts = points.iter().map(|(at_ms, lag_ms)| (at_ms / SLOT_MS, vec![delay(*lag_ms)])).collect();
        self.figure(caption, &[Line { colour: colour(0), width: 2, values }], &texts)
    }

    /// Names the line of each member, and that of their total.
    pub(crate) fn legend(&self) -> Markup {
        html! {
            p.lines {
                @for (index, member) in self.cluster.members.iter().enumerate() { span { (swatch(colour(index))) (member.name) } }
                span { (swatch(GREY)) "total" }
            }
        }
    }

    /// `texts` has the values of each slot in words.
    fn figure(&self, caption: &str, lines: &[Line], texts: &BTreeMap<u64, Vec<String>>) -> Markup {
        let (svg, area) = self.draw(lines).unwrap_or_default();
        let latest = texts.values().rfind(|texts| !texts.is_empty()).map_or("none".into(), |texts| texts.join("; "));
        html! {
            figure {
                figcaption { (caption) }
                // The SVG contains only numbers, and no untrusted text.
                div.plot role="img" aria-label={ "Latest: " (latest) } data-tips=(self.tips(texts, &area)) { (PreEscaped(svg)) }
            }
        }
    }

    /// Adds up the members' rates in each slot. A sum has the time of its latest point.
    fn total_rates(&self, series: &str) -> Vec<(u64, f32)> {
        let mut slots = BTreeMap::<u64, (u64, f32)>::new();
        for point in self.cluster.members.iter().flat_map(|member| self.points(member, series)) {
            let (at_ms, rate) = slots.entry(point.at_ms / SLOT_MS).or_default();
            *at_ms = point.at_ms.max(*at_ms);
            *rate += point.rate;
        }
        // Members sample at different moments, so the sum of a slot that has just begun would be too low.
        slots.retain(|slot, _| slot * SLOT_MS + SAMPLE_INTERVAL.as_millis() as u64 <= self.cluster.at_ms);
        slots.into_values().collect()
    }

    fn points<'m>(&self, member: &'m Member, series: &str) -> Vec<&'m Point> {
        let is_recent = |point: &&Point| self.cluster.at_ms.saturating_sub(point.at_ms) <= self.span_ms;
        member.series.get(series).into_iter().flatten().filter(is_recent).collect()
    }

    /// Returns JSON with a pair for each slot: its position in the drawing, from 0 to 1, and its text.
    fn tips(&self, texts: &BTreeMap<u64, Vec<String>>, area: &Range<i32>) -> String {
        let tip = |(slot, texts): (&u64, &Vec<String>)| {
            let end_ms = self.cluster.at_ms.min((slot + 1) * SLOT_MS);
            let share = 1.0 + self.minutes_since_now(end_ms) / minutes(self.span_ms);
            let place = (area.start as f32 + share * area.len() as f32) / WIDTH as f32;
            let values = if texts.is_empty() { "none".into() } else { texts.join("\n") };
            ((place * 1e4).round() / 1e4, format!("{} UTC\n{values}", utc(end_ms)))
        };
        serde_json::to_string(&Vec::from_iter(texts.iter().map(tip))).expect("it has only numbers and strings")
    }

    /// Returns the SVG and the horizontal pixels between its axes, or `None` if the library fails.
    fn draw(&self, lines: &[Line]) -> Option<(String, Range<i32>)> {
        let values = lines.iter().flat_map(|line| &line.values).map(|(_, value)| *value);
        let highest = values.filter(|value| value.is_finite()).fold(0.0, f32::max);
        let top = if highest > 0.0 { highest.max(0.01) * 1.1 } else { 1.0 };
        let grid = GREY.mix(0.25);
        let age = |minutes: &f32| if *minutes > -0.5 { "now".into() } else { format!("{minutes:.0} min") };

        let mut svg = String::new();
        let area = SVGBackend::with_string(&mut svg, (WIDTH, 140)).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .margin(8)
            .margin_right(14)
            .x_label_area_size(18)
            .y_label_area_size(38)
            .build_cartesian_2d(-minutes(self.span_ms)..0.0, 0.0..top)
            .ok()?;
        let mut mesh = chart.configure_mesh();
        mesh.disable_x_mesh().max_light_lines(0).bold_line_style(grid).axis_style(grid).label_style(("sans-serif", 13));
        mesh.x_labels(4).x_label_formatter(&age).y_labels(5).y_label_formatter(&label).draw().ok()?;
        for Line { colour, width, values } in lines {
            // A gap means that the member did not run, or had no requests to time.
            for run in values.chunk_by(|a, b| (a.0 / SLOT_MS).abs_diff(b.0 / SLOT_MS) <= 1) {
                // A single point makes no line, so it is drawn as a dot.
                let dot_size = if run.len() == 1 { *width } else { 0 };
                let run = run.iter().map(|(at_ms, value)| (self.minutes_since_now(*at_ms), *value));
                let style = colour.filled().stroke_width(*width);
                chart.draw_series(LineSeries::new(run, style).point_size(dot_size)).ok()?;
            }
        }
        let (pixels, _) = chart.plotting_area().get_pixel_range();
        area.present().ok()?;
        drop((chart, area));
        Some((svg, pixels))
    }

    /// Returns 0 or less.
    fn minutes_since_now(&self, at_ms: u64) -> f32 {
        -minutes(self.cluster.at_ms.saturating_sub(at_ms))
    }
}

impl Quantity {
    /// Returns `None` for the latency of no requests.
    fn describe(self, point: &Point) -> Option<String> {
        Some(match self {
            Self::Rate => format!("{}/s", decimal(point.rate)),
            Self::Latency => format!("p99 {} ms, p50 {} ms", decimal(point.p99_ms?), decimal(point.p50_ms?)),
        })
    }
}

/// Draws a piece of a line.
fn swatch(RGBColor(red, green, blue): RGBColor) -> Markup {
    html! { svg.swatch aria-hidden="true" { rect width="100%" height="100%" fill=(format!("rgb({red},{green},{blue})")) {} } }
}

fn minutes(ms: u64) -> f32 {
    ms as f32 / 60_000.0
}

fn label(value: &f32) -> String {
    let round = |value: f32| (value * 1_000.0).round() / 1_000.0;
    match *value {
        1e6.. => format!("{}M", round(value / 1e6)),
        1e3.. => format!("{}k", round(value / 1e3)),
        _ => round(*value).to_string(),
    }
}

fn colour(member: usize) -> RGBColor {
    // Each can be seen on white and on black. Green, amber and red are missing, because they would suggest a state.
    const COLOURS: [(u8, u8, u8); 7] = [
        (47, 111, 230),
        (214, 84, 170),
        (0, 168, 190),
        (146, 100, 230),
        (160, 116, 84),
        (130, 140, 60),
        (100, 160, 240),
    ];
    let (red, green, blue) = COLOURS.get(member % COLOURS.len()).copied().unwrap_or_default();
    RGBColor(red, green, blue)
}

/// The width of the drawing in its own pixels. The browser scales it.
const WIDTH: u32 = 300;
const GREY: RGBColor = RGBColor(128, 128, 128);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plot_of_rates_has_the_sum_of_the_members() {
        let member = |at_ms| {
            let point = Point { at_ms, rate: 3.0, mean_ms: None, p50_ms: None, p99_ms: None };
            Member { series: [("commit".into(), [point].into())].into(), ..Member::default() }
        };
        let cluster = Cluster { at_ms: 30_000, members: vec![member(28_500), member(29_500)], ..Cluster::default() };
        let plot = Plotter::new(&cluster).plot("", "commit", Quantity::Rate).into_string();
        assert!(plot.contains(&format!("Latest: total  {}/s", decimal(6.0))), "{plot}");
    }
}
