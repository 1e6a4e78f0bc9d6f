//! `SORT` and `SORT_RO`. `ALPHA` compares bytes, as Redis does in the C locale.
//!
//! The command sorts the elements of a collection by their [`Weight`]s, takes a page of them, and turns each into one
//! value for each `GET` pattern. A pattern names another key by putting the element in place of `*`.
//!
//! A replicated command has a limit on its work, which is checked against an estimate beforehand. No estimate can
//! foresee the size of those other keys. So [`lookup`] spends work for each value, and `db.spend(1)` afterwards fails
//! the command if the work ran out.

use std::cmp::Ordering;

use super::args::{Options, leading};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::{Entry, View};
use crate::model::number::parse_lenient_float;
use crate::model::value::{Collection, Element, Hash, List, Set, Side, Value};

#[derive(Default)]
struct Sort<'a> {
    by: Option<&'a [u8]>,
    /// Whether a `BY` pattern without `*` has turned sorting off.
    unsorted: bool,
    descending: bool,
    alpha: bool,
    limit: Option<(i64, i64)>,
    get: Vec<&'a [u8]>,
    store: Option<&'a [u8]>,
}

#[derive(PartialEq, PartialOrd)]
enum Weight<'a> {
    Text(Option<&'a [u8]>),
    /// The element breaks ties.
    Number(f64, &'a [u8]),
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA] [STORE destination]`
pub(crate) fn sort(cx: &mut Context, args: Args) -> Result {
    let ([key], options) = leading(args)?;
    let mut sort = Sort::parse(options, cx.command.is_write)?;
    // This lookup also counts the access to the key. The later ones only peek.
    let is_set_or_missing = cx.db.get::<Set>(key).is_ok();
    let needs_fixed_order = sort.store.is_some() || cx.db.in_script();
    if is_set_or_missing && sort.unsorted && needs_fixed_order {
        // Redis does not let the order of a set leak into stored data or into a script.
        sort = Sort { by: None, unsorted: false, alpha: true, ..sort };
    }

    let db = &cx.db;
    let (offset, count) = sort.limit.unwrap_or((0, -1));
    let elements = sort.elements(db, key)?.into_iter();
    // A negative offset counts as 0, and a negative count takes everything.
    let page = elements.skip(offset.try_into().unwrap_or(0)).take(count.try_into().unwrap_or(usize::MAX));
    let values =
        bounded(page.flat_map(|element| sort.get.iter().map(move |get| lookup(db, get, element))), cx.out.bytes_max)?;
    db.spend(1)?;
    if let Some(destination) = sort.store {
        let values: Vec<_> = values.into_iter().map(|value| value.unwrap_or_default().to_vec()).collect();
        let len = cx.db.store::<List>(destination, |list| {
            for value in &values {
                list.push(Side::Right, value);
            }
        })?;
        cx.out.count(len);
    } else {
        cx.out.array(values.len());
        for value in values {
            cx.out.optional(value);
        }
    }
    Ok(())
}

impl<'a> Sort<'a> {
    fn parse(mut options: Options<'a>, may_store: bool) -> Result<Self> {
        let mut sort = Self::default();
        while let Some(option) = options.keyword() {
            match &*option {
                b"asc" => sort.descending = false,
                b"desc" => sort.descending = true,
                b"alpha" => sort.alpha = true,
                b"limit" => sort.limit = Some(options.limit()?),
                b"get" => sort.get.push(options.value()?),
                b"store" if may_store => sort.store = Some(options.value()?),
                b"by" => {
                    let pattern = options.value()?;
                    sort.by = Some(pattern);
                    if !pattern.contains(&b'*') {
                        sort.unsorted = true;
                    }
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        if sort.get.is_empty() {
            sort.get.push(b"#");
        }
        // Every pattern is expanded for every element.
        if sort.by.iter().chain(&sort.get).map(|pattern| pattern.len() + 1).sum::<usize>() > 4 << 10 {
            return Err(Error::new("LIMIT SORT's patterns are above 4 KiB"));
        }
        Ok(sort)
    }

    /// Returns the elements of the collection in the order of the result.
    fn elements<'d>(&self, db: &'d View, key: &[u8]) -> Result<Vec<&'d [u8]>> {
        let side = if self.unsorted && self.descending { Side::Right } else { Side::Left };
        let elements = match db.peek(key).map(Entry::value) {
            None => Vec::new(),
            Some(Some(Value::List(list))) => side.walk(list.range(0..list.len())).collect(),
            Some(Some(Value::SortedSet(set))) => side.walk(set.iter()).map(Element::name).collect(),
            Some(Some(Value::Set(set))) => set.ordered(),
            Some(_) => return Err(Error::WRONG_TYPE),
        };
        if self.unsorted {
            return Ok(elements);
        }
        let weighted = elements.into_iter().map(|element| Some((self.weight(db, element)?, element)));
        let mut weighted = weighted.collect::<Option<Vec<_>>>().ok_or(NOT_A_NUMBER)?;
        db.spend(1)?;
        weighted.sort_by(|(a, _), (b, _)| {
            let order = a.partial_cmp(b).unwrap_or(Ordering::Equal);
            if self.descending { order.reverse() } else { order }
        });
        Ok(weighted.into_iter().map(|(_, element)| element).collect())
    }

    /// Returns what an element is sorted by, or `None` if that must be a number and is not.
    fn weight<'d>(&self, db: &'d View, element: &'d [u8]) -> Option<Weight<'d>> {
        let text = lookup(db, self.by.unwrap_or(b"#"), element);
        if self.alpha {
            return Some(Weight::Text(text));
        }
        if text.is_some_and(|text| text.is_empty() || text.contains(&0)) {
            return None;
        }
        Some(Weight::Number(parse_lenient_float(text.unwrap_or_default())?, element))
    }
}

/// Collects the values, unless they are too large. `GET` patterns multiply the size of the result.
fn bounded<'a>(values: impl Iterator<Item = Option<&'a [u8]>>, bytes_max: usize) -> Result<Vec<Option<&'a [u8]>>> {
    let mut collected = Vec::new();
    let mut bytes = 0;
    for value in values {
        bytes += VALUE_OVERHEAD + value.unwrap_or_default().len();
        if bytes > bytes_max {
            return Err(format!("LIMIT a result of SORT exceeds {} MiB", bytes_max >> 20).into());
        }
        collected.push(value);
    }
    Ok(collected)
}

/// Resolves `#` (the element), `prefix*suffix` (a string) or `prefix*suffix->field` (a field of a hash).
fn lookup<'d>(db: &'d View, pattern: &[u8], element: &'d [u8]) -> Option<&'d [u8]> {
    if pattern == b"#" {
        return Some(element);
    }
    let (prefix, rest) = split_once(pattern, b"*")?;
    let entry = |suffix| db.peek(&[prefix, element, suffix].concat());
    let value = match split_once(rest, b"->") {
        Some((suffix, field @ [_, ..])) => {
            let field = entry(suffix)?.downcast::<Hash>().ok()?.field(field)?;
            db.clocks().is_live(field.deadline(), db.now_ms).then(|| field.value())
        }
        _ => entry(rest)?.string().ok(),
    }?;
    // Once the work is used up, the caller's next `spend` fails too.
    db.spend(3 * value.len() as u64).ok()?;
    Some(value)
}

fn split_once<'a>(text: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (before, rest) = text.split_at(text.windows(separator.len()).position(|window| window == separator)?);
    Some((before, rest.strip_prefix(separator)?))
}

const VALUE_OVERHEAD: usize = 64;
const NOT_A_NUMBER: Error = Error::new("ERR One or more scores can't be converted into double");
