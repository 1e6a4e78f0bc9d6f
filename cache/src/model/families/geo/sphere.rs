//! Points on the Earth, their geohashes, and distances.
//!
//! A geohash numbers the cells of a 2²⁶ × 2²⁶ grid by interleaving the bits of column and row. Each cell of a coarser
//! grid is therefore one range of geohashes.
//!
//! The platform's `sin` may differ between members, and a stored search must not. So this file has its own.

use std::f64::consts::{FRAC_PI_2, PI};
use std::ops::Range;

/// A place on the Earth, in degrees.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Point {
    pub(super) fn is_valid(self) -> bool {
        self.longitude.abs() <= 180.0 && self.latitude.abs() <= LATITUDE_MAX
    }

    /// Returns the centre of the cell with this geohash.
    pub(super) fn from_score(score: f64) -> Self {
        let coordinate = |bits: u64, max: f64| {
            let index = (0..32).fold(0, |index, bit| index | (bits >> (2 * bit) & 1) << bit);
            let edge = |index: u64| -max + index as f64 / CELLS * (2.0 * max);
            ((edge(index) + edge(index + 1)) / 2.0).min(max)
        };
        Self { longitude: coordinate(score as u64 >> 1, 180.0), latitude: coordinate(score as u64, LATITUDE_MAX) }
    }

    pub(super) fn score(self) -> u64 {
        interleave(cell(self.longitude, 180.0), cell(self.latitude, LATITUDE_MAX))
    }

    /// The standard text form, whose grid reaches the poles. As in Redis, the last character is always 0.
    pub(super) fn geohash(self) -> Vec<u8> {
        let bits = interleave(cell(self.longitude, 180.0), cell(self.latitude, 90.0));
        let digits = (1..=10).map(|place| (bits >> (52 - 5 * place)) as usize % 32).chain([0]);
        digits.filter_map(|digit| b"0123456789bcdefghjkmnpqrstuvwxyz".get(digit).copied()).collect()
    }

    /// Returns the distance along the surface, by the haversine formula.
    pub(super) fn metres_to(self, other: Self) -> f64 {
        let half_sine = |a: f64, b: f64| sin((b.to_radians() - a.to_radians()).abs() / 2.0);
        let north = half_sine(self.latitude, other.latitude);
        let east = half_sine(self.longitude, other.longitude);
        let haversine =
            north * north + cos(self.latitude.to_radians()) * cos(other.latitude.to_radians()) * east * east;
        2.0 * EARTH_RADIUS_M * asin(haversine.sqrt())
    }

    /// Returns ascending ranges of scores that include every point within these distances from here.
    pub(super) fn cover(self, east_m: f64, north_m: f64) -> Vec<Range<u64>> {
        let height = (north_m / EARTH_RADIUS_M).to_degrees() + MARGIN_DEGREES;
        // A degree of longitude is shortest at the edge that is nearest to a pole.
        let scale = cos((self.latitude.abs() + height).min(LATITUDE_MAX).to_radians());
        let width = 2.0 * asin(sin((east_m / EARTH_RADIUS_M).min(PI) / 2.0) / scale).to_degrees() + MARGIN_DEGREES;
        let span = |centre: f64, reach: f64, max| (cell(centre - reach, max), cell(centre + reach, max));
        let (south, north) = span(self.latitude, height, LATITUDE_MAX);
        // The area may continue on the other side of the 180th meridian.
        let centres = [-360.0, 0.0, 360.0].into_iter().map(|turn| self.longitude + turn);
        let columns = centres.filter(|centre| centre.abs() - width <= 180.0).map(|centre| span(centre, width, 180.0));
        // Choose a grid so coarse that a few of its cells span the area.
        let extent = columns.clone().map(|(west, east)| east - west).fold(north - south, u64::max);
        let coarseness = (extent / 2).max(1).ilog2();
        let columns = columns.flat_map(|(west, east)| west >> coarseness..=east >> coarseness);
        let in_column = |column| (south >> coarseness..=north >> coarseness).map(move |row| interleave(column, row));
        let mut cells: Vec<_> = columns.flat_map(in_column).collect();
        cells.sort_unstable();
        cells.dedup();
        cells.into_iter().map(|cell| cell << (2 * coarseness)..(cell + 1) << (2 * coarseness)).collect()
    }
}

/// Returns the column or row of a coordinate that ranges from `-max` to `max`.
fn cell(degrees: f64, max: f64) -> u64 {
    ((degrees.clamp(-max, max) + max) / (2.0 * max) * CELLS) as u64
}

fn interleave(column: u64, row: u64) -> u64 {
    (0..32).fold(0, |bits, bit| bits | ((column >> bit & 1) << 1 | row >> bit & 1) << (2 * bit))
}

/// The sine by its Taylor series, for angles from 0 to π.
fn sin(angle: f64) -> f64 {
    let x = angle.min(PI - angle);
    x * (1..=11).rfold(1.0, |rest, n| 1.0 - x * x / f64::from(2 * n * (2 * n + 1)) * rest)
}

fn cos(angle: f64) -> f64 {
    sin(FRAC_PI_2 - angle.abs())
}

/// The arcsine by its Taylor series, which converges quickly up to 0.5. Values above 1 count as 1.
fn asin(x: f64) -> f64 {
    if x > 0.5 {
        return FRAC_PI_2 - 2.0 * asin(((1.0 - x).max(0.0) / 2.0).sqrt());
    }
    let ratio = |n: i32| f64::from((2 * n - 1) * (2 * n - 1)) / f64::from(2 * n * (2 * n + 1));
    x * (1..=24).rfold(1.0, |rest, n| 1.0 + x * x * ratio(n) * rest)
}

const CELLS: f64 = (1 << 26) as f64;
/// The edge of the Web Mercator map.
const LATITUDE_MAX: f64 = 85.051_128_78;
/// The radius that Redis uses.
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
/// Covers rounding errors. It is about a metre.
const MARGIN_DEGREES: f64 = 1e-5;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::hash::Rng;

    #[test]
    fn a_few_ranges_cover_a_circle_even_across_a_pole_or_the_180th_meridian() {
        let mut rng = Rng(1);
        let mut near_edge = |max: f64| (max - max / 1.01f64.powi(rng.below(1500) as i32)) * [1.0, -1.0][rng.below(2)];
        for _ in 0..5_000 {
            let [centre, other] = [(); 2].map(|()| Point { longitude: near_edge(180.0), latitude: near_edge(85.0) });
            let radius = centre.metres_to(Point::from_score(other.score() as f64));
            let ranges = centre.cover(radius, radius);
            assert!(
                ranges.len() <= 50 && ranges.iter().any(|range| range.contains(&other.score())),
                "{centre:?} {other:?}"
            );
        }
    }
}
