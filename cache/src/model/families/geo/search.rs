//! `GEOSEARCH` and its older forms. Without `ASC` or `DESC`, members come in the order of their scores.
//!
//! An index is a sorted set whose scores are geohashes. A few ranges of scores cover the [`Area`] around the centre, so
//! a search measures the distance only to the members in those ranges.

use std::ops::Range;

use super::sphere::Point;
use super::{locate, point, unit_m, write_distance, write_point};
use crate::model::error::{Error, Result};
use crate::model::families::args::{Options, exactly, int};
use crate::model::families::zsets::store_members;
use crate::model::families::{Args, COUNTED_MAX, CommandKind, Context};
use crate::model::number::parse_float;
use crate::model::resp::Writer;
use crate::model::value::{Element, Side, SortedSet};

/// What follows the source key.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Form {
    /// `longitude latitude radius unit`, then options.
    AroundPoint,
    /// `member radius unit`, then options.
    AroundMember,
    /// Only options.
    Options,
}

#[derive(Default)]
struct Query<'a> {
    /// The centre of the area, with whether it was given as a member.
    centre: Option<(Point, bool)>,
    area: Option<Area>,
    /// The order of the reply. `Left` is nearest first.
    order: Option<Side>,
    count: Option<usize>,
    /// Whether the first `count` matches are good enough, even if others are nearer.
    any: bool,
    with_distance: bool,
    with_score: bool,
    with_point: bool,
    destination: Option<&'a [u8]>,
    stores_distance: bool,
}

/// How far a circle or a box reaches from its centre.
#[derive(Clone, Copy)]
struct Area {
    shape: Shape,
    east_m: f64,
    north_m: f64,
    unit_m: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Circle,
    Box,
}

struct Match<'a> {
    name: &'a [u8],
    score: f64,
    /// In the unit of the query.
    distance: f64,
}

pub(crate) fn search(cx: &mut Context, args: Args, form: Form) -> Result {
    let mut options = Options(args);
    // `GEOSEARCHSTORE` has its destination before the source.
    let destination = if form == Form::Options && cx.command.is_write { Some(options.value()?) } else { None };
    let set = cx.db.get::<SortedSet>(options.value()?)?;
    let query = Query { destination, ..Query::default() }.parse(cx.command, form, options, set)?;
    let matches = set.map(|set| query.run(set)).unwrap_or_default();
    if let Some(destination) = query.destination {
        let score = |found: &Match| if query.stores_distance { found.distance } else { found.score };
        let members = matches.iter().map(|found| (score(found), found.name.to_vec())).collect();
        return store_members(cx, destination, members);
    }
    cx.out.array(matches.len());
    for found in matches.iter() {
        query.write(&mut cx.out, found);
    }
    Ok(())
}

/// Counts the members that a request has to measure. A replicated command delays the log, so its cost is estimated from
/// this before it runs. Returns `None` unless the request is a valid search.
pub(crate) fn candidates(command: CommandKind, request: Args, set: &SortedSet) -> Option<usize> {
    let query = Query::of_request(command, request, set)?.ok()?;
    let ranges = query.area?.ranks(query.centre?.0, set);
    Some(ranges.map(|ranks| ranks.len()).sum())
}

/// Counts the members that a search measures if it ends early, because it fails or has `ANY`. Returns `None` unless it
/// ends soon.
pub(crate) fn searched(command: CommandKind, request: Args, set: &SortedSet) -> Option<usize> {
    let Ok(query) = Query::of_request(command, request, set)? else { return Some(0) };
    let count = query.count.filter(|_| query.any)?;
    let area = query.area?;
    let (centre, _) = query.centre?;
    let tried = area.ranks(centre, set).flat_map(|ranks| set.range(ranks)).take(COUNTED_MAX).enumerate();
    let mut inside = tried.filter(|(_, member)| area.distance(centre, Point::from_score(member.score)).is_some());
    inside.nth(count - 1).map(|(at, _)| at + 1)
}

impl<'a> Query<'a> {
    /// Parses a whole request. Returns `None` if the command is not a search.
    fn of_request(command: CommandKind, request: Args<'a>, set: &SortedSet) -> Option<Result<Self>> {
        let form = match command.name.trim_end_matches("_ro") {
            "georadius" => Form::AroundPoint,
            "georadiusbymember" => Form::AroundMember,
            "geosearch" | "geosearchstore" => Form::Options,
            _ => return None,
        };
        let options = Options(request.get(if command.name == "geosearchstore" { 3 } else { 2 }..)?);
        Some(Self::default().parse(command, form, options, Some(set)))
    }

    fn parse(
        mut self,
        command: CommandKind,
        form: Form,
        mut options: Options<'a>,
        set: Option<&SortedSet>,
    ) -> Result<Self> {
        let is_geosearch = form == Form::Options;
        if form == Form::AroundMember && set.is_none() {
            // The key is missing, so there is no member to look up. Skip it with the radius and the unit.
            options.values(3)?;
        } else if !is_geosearch {
            self.parse_centre(form == Form::AroundMember, &mut options, set)?;
            self.parse_area(Shape::Circle, &mut options)?;
        }
        while let Some(option) = options.keyword() {
            match &*option {
                b"withdist" => self.with_distance = true,
                b"withhash" => self.with_score = true,
                b"withcoord" => self.with_point = true,
                b"any" => self.any = true,
                b"asc" => self.order = Some(Side::Left),
                b"desc" => self.order = Some(Side::Right),
                b"count" => match int(options.value()?)? {
                    count @ 1.. => self.count = Some(count as usize),
                    _ => return Err(Error::new("ERR COUNT must be > 0")),
                },
                name @ (b"store" | b"storedist") if command.is_write && !is_geosearch => {
                    self.destination = Some(options.value()?);
                    self.stores_distance = name == b"storedist";
                }
                b"storedist" if command.is_write => self.stores_distance = true,
                name @ (b"frommember" | b"fromlonlat") if is_geosearch => {
                    self.parse_centre(name == b"frommember", &mut options, set)?;
                }
                b"bybox" if is_geosearch => self.parse_area(Shape::Box, &mut options)?,
                b"byradius" if is_geosearch => self.parse_area(Shape::Circle, &mut options)?,
                _ => return Err(Error::SYNTAX),
            }
        }
        self.validate(command, is_geosearch)?;
        Ok(self)
    }

    fn parse_centre(&mut self, is_member: bool, options: &mut Options, set: Option<&SortedSet>) -> Result {
        let centre = match (self.centre, options.value()?) {
            (Some((_, earlier)), _) if earlier != is_member => return Err(Error::SYNTAX),
            // A missing key has no matches, so any centre will do.
            (_, name) if is_member => set.map_or(Some(Point::default()), |set| locate(set, name)).ok_or(NO_MEMBER)?,
            (_, longitude) => point(longitude, options.value()?)?,
        };
        self.centre = Some((centre, is_member));
        Ok(())
    }

    fn parse_area(&mut self, shape: Shape, options: &mut Options) -> Result {
        if self.area.is_some_and(|earlier| earlier.shape != shape) {
            return Err(Error::SYNTAX);
        }
        let number = |arg, what| parse_float(arg).ok_or_else(|| format!("ERR need numeric {what}"));
        let (east, north, unit) = if shape == Shape::Box {
            let [width, height, unit] = exactly(options.values(3)?)?;
            (number(width, "width")? / 2.0, number(height, "height")? / 2.0, unit)
        } else {
            let [radius, unit] = exactly(options.values(2)?)?;
            number(radius, "radius").map(|radius| (radius, radius, unit))?
        };
        if east.min(north) < 0.0 {
            let what = if shape == Shape::Box { "height or width" } else { "radius" };
            return Err(format!("ERR {what} cannot be negative").into());
        }
        let unit_m = unit_m(unit)?;
        self.area = Some(Area { shape, east_m: east * unit_m, north_m: north * unit_m, unit_m });
        Ok(())
    }

    fn validate(&self, command: CommandKind, is_geosearch: bool) -> Result {
        let missing = |what| format!("ERR exactly one of {what} can be specified for {}", command.name.to_uppercase());
        let error = if self.destination.is_some() && self.extras() > 0 {
            let what = if is_geosearch { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if is_geosearch && self.centre.is_none() {
            missing("FROMMEMBER or FROMLONLAT")
        } else if is_geosearch && self.area.is_none() {
            missing("BYRADIUS and BYBOX")
        } else if self.any && self.count.is_none() {
            "ERR the ANY argument requires COUNT argument".into()
        } else {
            return Ok(());
        };
        Err(error.into())
    }

    fn run<'s>(&self, set: &'s SortedSet) -> Vec<Match<'s>> {
        let (Some((centre, _)), Some(area)) = (self.centre, self.area) else { return Vec::new() };
        let matches = area.ranks(centre, set).flat_map(|ranks| set.range(ranks)).filter_map(|member| {
            let distance = area.distance(centre, Point::from_score(member.score))?;
            Some(Match { name: member.name(), score: member.score, distance })
        });
        let mut matches: Vec<_> = matches.take(self.count.filter(|_| self.any).unwrap_or(usize::MAX)).collect();
        // `COUNT` without `ANY` requests the nearest members.
        if self.order.is_some() || (self.count.is_some() && !self.any) {
            let sign = if self.order == Some(Side::Right) { -1.0 } else { 1.0 };
            matches.sort_by(|a, b| (sign * a.distance).total_cmp(&(sign * b.distance)));
        }
        matches.truncate(self.count.unwrap_or(usize::MAX));
        matches
    }

    fn write(&self, out: &mut Writer, found: &Match) {
        if self.extras() > 0 {
            out.array(1 + self.extras());
        }
        out.bulk(found.name);
        if self.with_distance {
            write_distance(out, found.distance);
        }
        if self.with_score {
            out.int(found.score as i64);
        }
        if self.with_point {
            write_point(out, Point::from_score(found.score));
        }
    }

    /// The number of items that the reply has for each match besides its name.
    fn extras(&self) -> usize {
        usize::from(self.with_distance) + usize::from(self.with_score) + usize::from(self.with_point)
    }
}

impl Area {
    /// Returns the ranges of ranks whose members may lie in the area.
    fn ranks(self, centre: Point, set: &SortedSet) -> impl Iterator<Item = Range<usize>> {
        let rank = move |score: u64| set.partition_by_score(|other| other < score as f64);
        centre.cover(self.east_m, self.north_m).into_iter().map(move |scores| rank(scores.start)..rank(scores.end))
    }

    /// Returns the distance from the centre in the area's unit, or `None` for a point outside. As in Redis, the width
    /// of a box is measured at the point's latitude.
    fn distance(self, centre: Point, point: Point) -> Option<f64> {
        let metres = centre.metres_to(point);
        let corner = Point { latitude: point.latitude, ..centre };
        let is_inside = if self.shape == Shape::Box {
            centre.metres_to(corner) <= self.north_m && corner.metres_to(point) <= self.east_m
        } else {
            metres <= self.east_m
        };
        is_inside.then_some(metres / self.unit_m)
    }
}

const NO_MEMBER: Error = Error::new("ERR could not decode requested zset member");
