//! Draws the last five minutes as SVG, with a line for each member.

use maud::{Markup, PreEscaped, html};
use plotters::prelude::*;

use crate::cluster::Cluster;
use crate::report::{HISTORY_MS, INTERVAL_MS, Point};

/// Minutes since now, and a value.
type Line = Vec<(f32, f32)>;

/// Draws one `value` of the points of one `series`, for all members.
pub(crate) fn plot(cluster: &Cluster, caption: &str, series: &str, value: fn(&Point) -> Option<f32>) -> Markup {
    let lines = cluster.members.iter().map(|member| {
        let points = member.series.get(series).into_iter().flatten();
        let aged = points.filter_map(|point| Some((cluster.at_ms.saturating_sub(point.at_ms), value(point)?)));
        aged.filter(|(age_ms, _)| *age_ms <= HISTORY_MS).map(|(age_ms, value)| (-minutes(age_ms), value)).collect()
    });
    let lines: Vec<Line> = lines.collect();
    let latest = cluster.members.iter().zip(&lines).filter_map(|(member, line)| Some((&member.name, line.last()?.1)));
    let latest = Vec::from_iter(latest.map(|(name, value)| format!("{name} {}", label(&value))));
    html! {
        figure {
            figcaption { (caption) }
            // The drawing has only numbers, and no text from outside.
            div role="img" aria-label={ "Latest: " (latest.join(", ")) } { (PreEscaped(draw(&lines).unwrap_or_default())) }
        }
    }
}

/// Shows the colour of the member at this place in the table.
pub(crate) fn swatch(member: usize) -> Markup {
    let RGBColor(red, green, blue) = colour(member);
    html! { svg.swatch viewBox="0 0 2 2" aria-hidden="true" { circle cx="1" cy="1" r="1" fill=(format!("rgb({red},{green},{blue})")) {} } }
}

/// Returns the SVG, or `None` if the library fails.
fn draw(lines: &[Line]) -> Option<String> {
    let highest = lines.iter().flatten().map(|(_, value)| *value).filter(|value| value.is_finite()).fold(0.0, f32::max);
    let grid = RGBColor(128, 128, 128).mix(0.25);
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (300, 140)).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .margin(8)
            .margin_right(14)
            .x_label_area_size(18)
            .y_label_area_size(38)
            .build_cartesian_2d(
                -minutes(HISTORY_MS)..0.0,
                0.0..if highest > 0.0 { highest.max(0.01) * 1.1 } else { 1.0 },
            )
            .ok()?;
        let age = |minutes: &f32| if *minutes > -0.5 { "now".into() } else { format!("{minutes:.0} min") };
        let mut mesh = chart.configure_mesh();
        mesh.disable_x_mesh().max_light_lines(0).bold_line_style(grid).axis_style(grid).label_style(("sans-serif", 13));
        mesh.x_labels(6).x_label_formatter(&age).y_labels(5).y_label_formatter(&label).draw().ok()?;
        for (member, line) in lines.iter().enumerate() {
            // A gap means that the member did not run, or had no requests to time.
            for run in line.chunk_by(|a, b| b.0 - a.0 < minutes(3 * INTERVAL_MS)) {
                // A single point makes no line, so it is drawn as a dot.
                let (stroke_width, dot_size) = if run.len() == 1 { (1, 2) } else { (2, 0) };
                let style = colour(member).filled().stroke_width(stroke_width);
                chart.draw_series(LineSeries::new(run.iter().copied(), style).point_size(dot_size)).ok()?;
            }
        }
        area.present().ok()?;
    }
    Some(svg)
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
    // Each can be seen on white and on black.
    const COLOURS: [(u8, u8, u8); 7] =
        [(47, 129, 220), (217, 130, 0), (22, 160, 115), (204, 90, 160), (140, 110, 225), (215, 80, 60), (130, 140, 60)];
    let (red, green, blue) = COLOURS.get(member % COLOURS.len()).copied().unwrap_or_default();
    RGBColor(red, green, blue)
}
