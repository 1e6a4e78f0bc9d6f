//! `CLIENT TRACKING`, `CACHING`, `GETREDIR` and `TRACKINGINFO`.
//!
//! Leaders report changed keys to a member only while it has tracking clients.

use bytes::Bytes;

use super::{Invalidation, Tracker, Tracking};
use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::messages::ConnectionId;
use crate::model::error::Error;
use crate::model::families::args::keyword;
use crate::model::hash::Hasher;
use crate::parse_int;

/// The options of `CLIENT TRACKING ON`.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    pub(super) redirect: Option<ConnectionId>,
    pub(super) broadcast: bool,
    pub(super) opt_in: bool,
    pub(super) opt_out: bool,
    pub(super) no_loop: bool,
    /// The key prefixes of broadcast mode. They are sorted once tracking is on.
    pub(super) prefixes: Vec<Bytes>,
}

impl Clients {
    /// `CLIENT TRACKING`.
    pub(crate) fn set_tracking(&mut self, conn: &mut Connection, switch: &[u8], options: &[&[u8]]) -> Result<(), Stop> {
        // The handler runs again after each leader's response, and must not reply twice. `await_leaders` sets
        // `withholds_output`, so the flag is false only in the first run.
        if !conn.pending.withholds_output {
            let options = self.parse_tracking_options(options)?;
            match &*keyword(switch) {
                b"on" => self.start_tracking(conn, options)?,
                b"off" => self.tracking.stop(conn),
                _ => return Err(Error::SYNTAX.into()),
            }
            conn.reply().ok();
        }
        if conn.multi.is_some() || !self.tracking.of(conn).is_some_and(|tracker| tracker.options.broadcast) {
            return Ok(());
        }
        // A client in broadcast mode may read through any member next, so the leaders must report changes by then.
        // Without a leader, the client drops its cache when the next one is known.
        self.await_leaders(conn)
    }

    fn parse_tracking_options(&self, mut args: &[&[u8]]) -> Result<Options, Stop> {
        let mut options = Options::default();
        while let Some(option) = args.split_off_first() {
            let mut value = || args.split_off_first().ok_or(Error::SYNTAX);
            match &*keyword(option) {
                b"bcast" => options.broadcast = true,
                b"optin" => options.opt_in = true,
                b"optout" => options.opt_out = true,
                b"noloop" => options.no_loop = true,
                b"prefix" => options.prefixes.push(Bytes::copy_from_slice(value()?)),
                b"redirect" => {
                    let id = ConnectionId(parse_int(value()?).ok_or(Error::NOT_INTEGER)?.cast_unsigned());
                    if options.redirect.is_some() {
                        return Err("ERR A client can only redirect to a single other client".into());
                    }
                    if !self.connections.contains_key(&id) {
                        return Err("ERR The client ID you want redirect to does not exist".into());
                    }
                    options.redirect = Some(id);
                }
                _ => return Err(Error::SYNTAX.into()),
            }
        }
        Ok(options)
    }

    fn start_tracking(&mut self, conn: &mut Connection, mut options: Options) -> Result<(), Stop> {
        let before = self.tracking.tracker(conn).map(|tracker| &tracker.options);
        options.check_mode(before.unwrap_or(&options))?;
        options.add_prefixes(before.map_or(&[], |before| &before.prefixes))?;

        let number = self.router.next_number();
        let id = *conn.tracker.get_or_insert(Hasher(self.router.settings.seed).long(&number.to_le_bytes()));
        for prefix in &options.prefixes {
            self.tracking.prefixes.entry(prefix.clone()).or_default().insert(id);
        }
        let tracker = self.tracking.trackers.entry(id).or_insert_with(|| Tracker::new(conn.id));
        tracker.options = options;
        tracker.is_redirect_broken = false;

        self.follow_changes();
        self.tracking.invalidate_multi(conn);
        Ok(())
    }
}

impl Tracking {
    pub(crate) fn stop(&mut self, conn: &mut Connection) {
        if let Some(id) = conn.tracker.take() {
            self.remove(id);
        }
    }

    /// `CLIENT CACHING`.
    pub(crate) fn set_caching(&mut self, conn: &mut Connection, answer: &[u8]) -> Result<(), Stop> {
        let tracker = self.of(conn).ok_or(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        )?;
        let (is_valid, answer, mode) = match &*keyword(answer) {
            b"yes" => (tracker.options.opt_in, "YES", "OPTIN"),
            b"no" => (tracker.options.opt_out, "NO", "OPTOUT"),
            _ => return Err(Error::SYNTAX.into()),
        };
        if !is_valid {
            return Err(
                format!("ERR CLIENT CACHING {answer} is only valid when tracking is enabled in {mode} mode.").into()
            );
        }
        tracker.caching = true;
        if tracker.options.opt_in {
            self.invalidate_multi(conn);
        }
        conn.reply().ok();
        Ok(())
    }

    /// The ID of the connection that gets the invalidations: 0 for this one, and -1 if tracking is off.
    pub(crate) fn redirection(&self, conn: &Connection) -> i64 {
        self.tracker(conn).map_or(-1, |tracker| tracker.options.redirect.map_or(0, |id| id.0.cast_signed()))
    }

    /// The letters for `CLIENT LIST`.
    pub(crate) fn flags(&self, conn: &Connection) -> &'static str {
        match self.tracker(conn).map(|tracker| (tracker.is_redirect_broken, tracker.options.broadcast)) {
            None => "",
            Some((false, false)) => "t",
            Some((false, true)) => "tB",
            Some((true, false)) => "tR",
            Some((true, true)) => "tRB",
        }
    }

    /// `CLIENT TRACKINGINFO`.
    pub(crate) fn describe(&self, conn: &mut Connection) {
        let off = Tracker::new(conn.id);
        let redirection = self.redirection(conn);
        let Tracker { options, caching, is_redirect_broken, .. } = self.tracker(conn).unwrap_or(&off);
        let mut flags = vec![
            (if conn.tracker.is_some() { "on" } else { "off" }, true),
            ("bcast", options.broadcast),
            ("optin", options.opt_in),
            ("caching-yes", options.opt_in && *caching),
            ("optout", options.opt_out),
            ("caching-no", options.opt_out && *caching),
            ("noloop", options.no_loop),
            ("broken_redirect", *is_redirect_broken),
        ];
        flags.retain(|(_, is_set)| *is_set);

        let mut out = conn.reply();
        out.map(3);
        out.bulk(b"flags");
        out.set(flags.len());
        for (name, _) in &flags {
            out.bulk(name.as_bytes());
        }
        out.bulk(b"redirect");
        out.int(redirection);
        out.bulk(b"prefixes");
        out.bulks(&options.prefixes);
    }

    /// Tells a client inside `MULTI` to drop its cache. Connection commands run after the reads there, too late to
    /// track them.
    fn invalidate_multi(&mut self, conn: &Connection) {
        if conn.multi.is_some()
            && let Some(id) = conn.tracker
        {
            self.outbox.push((id, Invalidation::All));
        }
    }

    fn tracker(&self, conn: &Connection) -> Option<&Tracker> {
        self.trackers.get(&conn.tracker?)
    }
}

impl Options {
    /// Checks that the options fit each other, and the mode that was on `before`.
    fn check_mode(&self, before: &Self) -> Result<(), String> {
        const ADVICE: &str =
            "before disabling tracking for this client, and then re-enabling it with a different mode.";
        Err(if !self.broadcast && !self.prefixes.is_empty() {
            "ERR PREFIX option requires BCAST mode to be enabled".into()
        } else if self.broadcast != before.broadcast {
            format!("ERR You can't switch BCAST mode on/off {ADVICE}")
        } else if self.broadcast && (self.opt_in || self.opt_out) {
            "ERR OPTIN and OPTOUT are not compatible with BCAST".into()
        } else if self.opt_in && self.opt_out {
            "ERR You can't specify both OPTIN mode and OPTOUT mode".into()
        } else if self.opt_in && before.opt_out || self.opt_out && before.opt_in {
            format!("ERR You can't switch OPTIN/OPTOUT mode {ADVICE}")
        } else {
            return Ok(());
        })
    }

    /// Adds the tracker's `existing` prefixes to the new ones, and checks that none overlaps another.
    fn add_prefixes(&mut self, existing: &[Bytes]) -> Result<(), String> {
        if self.prefixes.iter().chain(existing).map(|prefix| prefix.len() + 64).sum::<usize>() > PREFIXES_BYTES_MAX {
            return Err("LIMIT too many tracking prefixes, or they are too long".into());
        }
        let mut rest = &*self.prefixes;
        while let Some(prefix) = rest.split_off_first() {
            for (others, which) in [(existing, "an existing"), (rest, "another provided")] {
                if let Some(other) = others.iter().find(|other| other.starts_with(prefix) || prefix.starts_with(other))
                {
                    let [prefix, other] = [prefix, other].map(|prefix| String::from_utf8_lossy(prefix));
                    let rule = "Prefixes for a single client must not overlap.";
                    return Err(format!("ERR Prefix '{prefix}' overlaps with {which} prefix '{other}'. {rule}"));
                }
            }
        }
        if self.broadcast && self.prefixes.is_empty() {
            self.prefixes.push(Bytes::new());
        }
        self.prefixes.extend_from_slice(existing);
        self.prefixes.sort();
        self.prefixes.dedup();
        Ok(())
    }
}

const PREFIXES_BYTES_MAX: usize = 64 << 10;
