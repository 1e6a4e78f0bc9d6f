//! Keeps imported keys from expiring while the import follows its source, and lets them expire again.
//!
//! The import calls `release` when it ends.
//!
//! The source's commands arrive late, so a key must not expire here before they have. The pause therefore adds
//! [`SHIFT_MS`] to every deadline, and [`ExpiryPause::release`] subtracts it. A deadline counts as shifted if it lies
//! between [`SHIFT_MS`] and twice that, so releasing a key is idempotent.

use std::ops::Range;

use super::Error;
use super::connection::Connection;
use crate::model::deadlines::{IMPORT_SHIFT_MS as SHIFT_MS, shifted_near};
use crate::model::resp::{Reply, encode_request};

/// Shifts deadlines. The default shifts nothing, as for the import of a file.
#[derive(Default)]
pub(super) struct ExpiryPause {
    is_on: bool,
    /// Whether the deadline of a key was shifted, so that [`Self::release`] must look for such keys.
    has_keys: bool,
    /// Whether the deadline of a hash's field was shifted.
    has_fields: bool,
    /// Set if clients may have written since the shift, so that only deadlines near this Unix time count as shifted.
    abandoned_at_ms: Option<u64>,
}

impl ExpiryPause {
    pub(super) fn on() -> Self {
        Self { is_on: true, ..Self::default() }
    }

    /// Stands for the pause of an import that has ended without a [`Self::release`].
    pub(super) const fn abandoned(now_ms: u64) -> Self {
        Self { is_on: true, has_keys: true, has_fields: true, abandoned_at_ms: Some(now_ms) }
    }

    /// Returns the argument to send for the time of a key, which is in units of `unit_ms`.
    pub(super) fn key(&mut self, time: i64, unit_ms: i64) -> Vec<u8> {
        self.has_keys |= self.is_on;
        self.shift(time, unit_ms)
    }

    /// Like [`Self::key`], for a field of a hash.
    pub(super) fn field(&mut self, time: i64, unit_ms: i64) -> Vec<u8> {
        self.has_fields |= self.is_on;
        self.shift(time, unit_ms)
    }

    /// Gives the keys of the selected database their true deadlines. O(keys + fields of hashes), if any were shifted.
    pub(super) fn release(&self, triune: &mut Connection, on_page: &mut dyn FnMut()) -> Result<(), Error> {
        let window = &self.abandoned_at_ms.map_or(SHIFT_MS..2 * SHIFT_MS, shifted_near);
        if self.has_keys {
            triune.scan(&[], |triune, keys| {
                release_keys(triune, &keys, window)?;
                on_page();
                Ok(())
            })?;
        }
        if self.has_fields {
            triune.scan(&[b"TYPE", b"hash"], |triune, keys| {
                release_fields(triune, keys, window)?;
                on_page();
                Ok(())
            })?;
        }
        Ok(())
    }

    fn shift(&self, time: i64, unit_ms: i64) -> Vec<u8> {
        let shift = if self.is_on { SHIFT_MS / unit_ms } else { 0 };
        // A deadline between the years 2508 and 3047 would look shifted, so it is rounded up.
        let time = if time < shift { time.max(0) + shift } else { time.max(2 * shift) };
        // `SET` rejects 0, and for `RESTORE` it means no deadline.
        time.max(1).to_string().into_bytes()
    }
}

fn release_keys(triune: &mut Connection, keys: &[Vec<u8>], window: &Range<i64>) -> Result<(), Error> {
    let deadlines = call_all(triune, keys.iter().map(|key| vec![b"PEXPIRETIME", &**key]))?;
    let shifted: Vec<_> =
        keys.iter().zip(&deadlines).filter_map(|(key, at)| Some((key, true_deadline(at, window)?))).collect();
    call_all(triune, shifted.iter().map(|(key, at)| vec![b"PEXPIREAT", &***key, at]))?;
    Ok(())
}

/// Gives the fields of these hashes their true deadlines. Each round takes one page of every hash that has more.
fn release_fields(triune: &mut Connection, keys: Vec<Vec<u8>>, window: &Range<i64>) -> Result<(), Error> {
    let mut scans: Vec<_> = keys.into_iter().map(|key| (key, b"0".to_vec())).collect();
    while !scans.is_empty() {
        let requests = scans.iter().map(|(key, cursor)| vec![b"HSCAN", &**key, cursor, b"COUNT", b"200", b"NOVALUES"]);
        let mut pages = Vec::new();
        for (page, (key, cursor)) in call_all(triune, requests)?.into_iter().zip(&mut scans) {
            let (next, fields) = page.into_page().ok_or_else(|| triune.unexpected())?;
            *cursor = next;
            if !fields.is_empty() {
                pages.push((&**key, fields.len().to_string(), fields));
            }
        }

        let requests = pages.iter().map(|(key, count, fields)| {
            [b"HPEXPIRETIME", *key, b"FIELDS", count.as_bytes()]
                .into_iter()
                .chain(fields.iter().map(|it| &**it))
                .collect()
        });
        let mut shifted = Vec::new();
        for (deadlines, (key, _, fields)) in call_all(triune, requests)?.into_iter().zip(&pages) {
            let deadlines = fields.iter().zip(deadlines.into_items());
            shifted.extend(deadlines.filter_map(|(field, at)| Some((*key, field, true_deadline(&at, window)?))));
        }
        call_all(triune, shifted.iter().map(|(key, field, at)| vec![b"HPEXPIREAT", *key, at, b"FIELDS", b"1", field]))?;
        scans.retain(|(_, cursor)| cursor != b"0");
    }
    Ok(())
}

/// Returns the argument for the true deadline, if the reply is a shifted one.
fn true_deadline(reply: &Reply, window: &Range<i64>) -> Option<Vec<u8>> {
    let Reply::Int(at) = reply else { return None };
    window.contains(at).then(|| (at - SHIFT_MS).to_string().into_bytes())
}

/// Sends all commands in one pipeline. The second word of each is its key.
fn call_all<'a>(triune: &mut Connection, requests: impl Iterator<Item = Vec<&'a [u8]>>) -> Result<Vec<Reply>, Error> {
    let mut batch = Vec::new();
    let mut keys = Vec::new();
    for args in requests {
        encode_request(&args, &mut batch);
        if let Some(key) = args.get(1) {
            keys.push(*key);
        }
    }
    triune.write(&batch)?;
    keys.into_iter().map(|key| triune.expect(key)).collect()
}
