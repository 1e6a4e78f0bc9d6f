//! Geospatial commands. An index is a sorted set whose scores are geohashes.
//!
//! A geohash is a number of 52 bits that names a small cell of the map: see `sphere.rs`. `GEOADD` therefore turns into
//! a `ZADD`, and the other commands turn scores back into points. `search.rs` has the searches in an area.

mod search;
mod sphere;

pub(crate) use search::{Form, candidates, search, searched};
use sphere::Point;

use super::args::{Options, keyword, leading};
use super::{Args, Context, zsets};
use crate::model::error::{Error, Result};
use crate::model::number::{Digits, parse_float};
use crate::model::resp::Writer;
use crate::model::value::SortedSet;

/// `GEOADD key [NX | XX] [CH] longitude latitude member ...`
pub(crate) fn geoadd(cx: &mut Context, args: Args) -> Result {
    let flags = args.iter().skip(1).take_while(|arg| matches!(&*keyword(arg), b"nx" | b"xx" | b"ch"));
    let has = |flag: &[u8]| flags.clone().any(|arg| arg.eq_ignore_ascii_case(flag));
    let (head, rest) = args.split_at(1 + flags.clone().count());
    let (places, []) = rest.as_chunks() else { return Err(Error::SYNTAX) };
    if has(b"nx") && has(b"xx") {
        return Err(Error::SYNTAX);
    }

    let scores =
        places.iter().map(|[longitude, latitude, _]| Ok(Digits::new(point(longitude, latitude)?.score() as i64)));
    let scores = scores.collect::<Result<Vec<_>>>()?;
    let members = scores.iter().zip(places).flat_map(|(score, [.., name])| [&**score, *name]);
    zsets::zadd(cx, &head.iter().copied().chain(members).collect::<Vec<_>>())
}

pub(crate) fn geopos(cx: &mut Context, args: Args) -> Result {
    each_member(cx, args, |out, point| match point {
        Some(point) => write_point(out, point),
        None => out.null_array(),
    })
}

pub(crate) fn geohash(cx: &mut Context, args: Args) -> Result {
    each_member(cx, args, |out, point| out.optional(point.map(Point::geohash).as_deref()))
}

/// `GEODIST key member member [unit]`
pub(crate) fn geodist(cx: &mut Context, args: Args) -> Result {
    let ([key, from, to], options) = leading(args)?;
    let unit = match options.0 {
        [] => 1.0,
        [name] => unit_m(name)?,
        _ => return Err(Error::SYNTAX),
    };
    let metres = cx.db.get(key)?.and_then(|set| Some(locate(set, from)?.metres_to(locate(set, to)?)));
    cx.out.or_null(metres.map(|metres| metres / unit), write_distance);
    Ok(())
}

/// Replies with one element for each named member. `write` gets `None` for a missing one.
fn each_member(cx: &mut Context, args: Args, write: fn(&mut Writer, Option<Point>)) -> Result {
    let ([key], Options(names)) = leading(args)?;
    let set = cx.db.get(key)?;
    cx.out.array(names.len());
    for name in names.iter() {
        write(&mut cx.out, set.and_then(|set| locate(set, name)));
    }
    Ok(())
}

fn locate(set: &SortedSet, name: &[u8]) -> Option<Point> {
    set.score(name).map(Point::from_score)
}

fn point(longitude: &[u8], latitude: &[u8]) -> Result<Point> {
    let (longitude, latitude) = parse_float(longitude).zip(parse_float(latitude)).ok_or(Error::NOT_FLOAT)?;
    let point = Some(Point { longitude, latitude }).filter(|point| point.is_valid());
    point.ok_or_else(|| format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into())
}

/// Returns the length of a unit in metres.
fn unit_m(name: &[u8]) -> Result<f64> {
    match &*keyword(name) {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(Error::new("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

fn write_point(out: &mut Writer, point: Point) {
    out.array(2);
    out.double(point.longitude);
    out.double(point.latitude);
}

fn write_distance(out: &mut Writer, distance: f64) {
    out.bulk(format!("{distance:.4}").as_bytes());
}
