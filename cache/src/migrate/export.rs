//! Writes the keys and functions of a running cluster to an RDB file.

use std::collections::HashSet;
use std::io::{Seek, Write};
use std::time::Instant;

use super::connection::{Connection, Reply, Server};
use super::{Error, Event, Product, REPORT_INTERVAL};
use crate::model::classes::DATABASES;
use crate::model::rdb::FileWriter;
use crate::model::resp::encode_request;

/// Writes all databases of both classes to an empty `file`, and returns the number of keys.
///
/// Each key is read at another moment, so the file is consistent only if no client writes meanwhile.
///
/// # Errors
/// [`Error::Write`], [`Error::Connection`] or [`Error::Refused`]. The file is then incomplete.
pub fn export(
    triune: &Server,
    product: Product,
    mut file: impl Write + Seek,
    report: &mut dyn FnMut(Event<'_>),
) -> Result<u64, Error> {
    let (mut triune, mut writer) = (Connection::open_triune(triune)?, FileWriter::new(product));
    let (mut keys, mut bytes, mut reported) = (0, 0, Instant::now());
    let functions = triune.call(&[b"FUNCTION", b"DUMP"])?.into_text().and_then(|dump| writer.functions(&dump));
    let functions = functions.ok_or_else(|| triune.unexpected())?;
    file.write_all(&[FileWriter::HEADER, &*functions].concat()).map_err(Error::Write)?;
    for database in 0..DATABASES {
        triune.select(database)?;
        // `SCAN` may repeat a key, and Redis refuses a file that does.
        let mut seen = HashSet::new();
        triune.scan(&[], |triune, mut page| {
            if seen.is_empty() && !page.is_empty() {
                file.write_all(&writer.database(database)).map_err(Error::Write)?;
            }
            page.retain(|key| seen.insert(key.clone()));
            let mut requests = Vec::new();
            for key in &page {
                // In this order, a key that expires in between is left out.
                encode_request(&[b"PEXPIRETIME", key], &mut requests);
                encode_request(&[b"DUMP", key], &mut requests);
            }
            triune.write(&requests)?;
            for key in &page {
                let (Reply::Int(deadline_ms @ -1..), Reply::Text(dump)) = (triune.expect(key)?, triune.expect(key)?)
                else {
                    continue;
                };
                let record = writer.key(key, Some(deadline_ms).filter(|ms| *ms >= 0), &dump);
                let record = record.ok_or_else(|| triune.unexpected())?;
                file.write_all(&record).map_err(Error::Write)?;
                (keys, bytes) = (keys + 1, bytes + record.len() as u64);
            }
            if reported.elapsed() >= REPORT_INTERVAL {
                report(Event::Copying { keys, bytes, total_bytes: None });
                reported = Instant::now();
            }
            Ok(())
        })?;
    }
    let (end, header) = writer.finish();
    let finished = file.write_all(&end).and_then(|()| file.rewind()).and_then(|()| file.write_all(header));
    finished.and_then(|()| file.flush()).map_err(Error::Write)?;
    Ok(keys)
}
