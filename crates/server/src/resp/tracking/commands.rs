//! `CLIENT TRACKING`, `CACHING`, `TRACKINGINFO` and `GETREDIR`.

use std::sync::Arc;

use firn_service::access::Right;
use firn_service::data::wrote::Wrote;

use crate::resp::parse::{Args, integer};
use crate::resp::session::{Done, NOT_AN_INTEGER, SYNTAX, Session, Stop, refuse, refuse_with};
use crate::resp::tracking::table::Tracker;
use crate::resp::tracking::wish::{Keys, Wish};

const NO_CACHING: Stop = refuse(
    "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
);

fn id_of(s: &Session, text: &[u8]) -> Result<u64, Stop> {
    let id = integer(text).ok_or(NOT_AN_INTEGER)?;
    let id = u64::try_from(id).ok();
    let id = id.filter(|id| s.shared.clients.lock().contains_key(id));
    id.ok_or(refuse(
        "ERR The client ID you want redirect to does not exist",
    ))
}

/// Rejects overlapping prefixes, which would cause duplicate invalidations.
fn check_prefixes(prefixes: &[Vec<u8>], new: &[Vec<u8>]) -> Done {
    let text = |prefix: &[u8]| String::from_utf8_lossy(prefix).into_owned();
    let others = |at: usize| prefixes.iter().chain(&new[..at]);
    for (at, prefix) in new.iter().enumerate() {
        let overlaps = |other: &&Vec<u8>| other.starts_with(prefix) || prefix.starts_with(other);
        if let Some(other) = others(at).find(overlaps) {
            return Err(refuse_with(format!(
                "ERR Prefix '{}' overlaps with an existing prefix '{}'. Prefixes for a single client must not overlap.",
                text(prefix),
                text(other)
            )));
        }
    }
    Ok(())
}

/// The parsed arguments of `CLIENT TRACKING`.
#[derive(Debug, Default)]
struct Options {
    wish: Wish,
    prefixes: Vec<Vec<u8>>,
    is_broadcast: bool,
    opts_in: bool,
    opts_out: bool,
}

fn read(s: &Session, args: Args<'_>) -> Result<Options, Stop> {
    let mut options = Options::default();
    let wish = &mut options.wish;
    let mut at = 3;
    while at < args.len() {
        let has_more = at + 1 < args.len();
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"redirect" if has_more => {
                at += 1;
                if wish.redirect.is_some() {
                    return Err(refuse(
                        "ERR A client can only redirect to a single other client",
                    ));
                }
                wish.redirect = Some(id_of(s, args.get(at))?);
            }
            b"prefix" if has_more => {
                at += 1;
                options.prefixes.push(args.get(at).to_vec());
            }
            b"bcast" => options.is_broadcast = true,
            b"optin" => options.opts_in = true,
            b"optout" => options.opts_out = true,
            b"noloop" => wish.no_loop = true,
            _ => return Err(SYNTAX),
        }
        at += 1;
    }
    Ok(options)
}

/// Validates the options and merges them with the client's current tracking state.
fn wish_of(s: &Session, options: Options) -> Result<Wish, Stop> {
    let Options {
        mut wish,
        mut prefixes,
        is_broadcast,
        opts_in,
        opts_out,
    } = options;
    if !is_broadcast && !prefixes.is_empty() {
        return Err(refuse(
            "ERR PREFIX option requires BCAST mode to be enabled",
        ));
    }
    if is_broadcast && (opts_in || opts_out) {
        return Err(refuse("ERR OPTIN and OPTOUT are not compatible with BCAST"));
    }
    if opts_in && opts_out {
        return Err(refuse(
            "ERR You can't specify both OPTIN mode and OPTOUT mode",
        ));
    }
    let old = s.tracking.as_ref().map(|wish| &wish.keys);
    wish.keys = match (is_broadcast, opts_in, opts_out) {
        (true, ..) => {
            let mut all = match old {
                Some(Keys::Prefixes(old)) => old.clone(),
                _ => Vec::new(),
            };
            if prefixes.is_empty() && all.is_empty() {
                prefixes.push(Vec::new());
            }
            check_prefixes(&all, &prefixes)?;
            all.append(&mut prefixes);
            Keys::Prefixes(all)
        }
        (_, true, _) => Keys::Chosen,
        (_, _, true) => Keys::NotRefused,
        _ => Keys::Read,
    };
    let was_broadcast = old.map(|old| matches!(old, Keys::Prefixes(_)));
    if was_broadcast.is_some_and(|was| was != is_broadcast) {
        return Err(refuse(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
        ));
    }
    let switches = matches!(
        (old, &wish.keys),
        (Some(Keys::Chosen), Keys::NotRefused) | (Some(Keys::NotRefused), Keys::Chosen)
    );
    if switches {
        return Err(refuse(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.",
        ));
    }
    Ok(wish)
}

pub(crate) fn tracking(s: &mut Session, args: Args<'_>) -> Done {
    let options = read(s, args)?;
    match args.get(2).to_ascii_lowercase().as_slice() {
        b"on" => {}
        b"off" => {
            s.stop_tracking();
            s.out.ok();
            return Ok(());
        }
        _ => return Err(SYNTAX),
    }
    let wish = wish_of(s, options)?;
    if matches!(wish.keys, Keys::Prefixes(_)) {
        // `BCAST` reveals the names of all keys.
        s.service().caller().need_everywhere(Right::Read)?;
    }
    let target = wish.redirect.and_then(|id| {
        let clients = s.shared.clients.lock();
        clients.get(&id).cloned()
    });
    if wish.no_loop && s.wrote.is_none() {
        s.wrote = Some(Arc::new(Wrote::default()));
    }
    let tracker = Tracker {
        client: Arc::clone(&s.client),
        target: target.unwrap_or_else(|| Arc::clone(&s.client)),
        wish: wish.clone(),
        wrote: s.wrote.clone().filter(|_| wish.no_loop),
    };
    let version = s.shared.core.figures().last_seqno;
    s.shared.trackers.join(tracker, version.0);
    s.client.note_tracking(Some(wish.redirect.unwrap_or(0)));
    s.tracking = Some(wish);
    s.out.ok();
    Ok(())
}

pub(crate) fn caching(s: &mut Session, args: Args<'_>) -> Done {
    let wish = s.tracking.as_mut().ok_or(NO_CACHING)?;
    match (args.get(2).to_ascii_lowercase().as_slice(), &wish.keys) {
        (_, Keys::Read | Keys::Prefixes(_)) => return Err(NO_CACHING),
        (b"yes", Keys::Chosen) | (b"no", Keys::NotRefused) => wish.is_exception = true,
        (b"yes", _) => {
            return Err(refuse(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ));
        }
        (b"no", _) => {
            return Err(refuse(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ));
        }
        _ => return Err(SYNTAX),
    }
    s.out.ok();
    Ok(())
}

fn redirect(s: &Session) -> i64 {
    let redirect = s.tracking.as_ref().map(|wish| wish.redirect.unwrap_or(0));
    redirect.map_or(-1, |id| i64::try_from(id).unwrap_or(i64::MAX))
}

pub(crate) fn getredir(s: &mut Session, _: Args<'_>) -> Done {
    let redirect = redirect(s);
    s.out.int(redirect);
    Ok(())
}

pub(crate) fn trackinginfo(s: &mut Session, _: Args<'_>) -> Done {
    let (mut flags, mut prefixes) = (vec!["on"], Vec::new());
    match &s.tracking {
        None => flags = vec!["off"],
        Some(wish) => {
            match (&wish.keys, wish.is_exception) {
                (Keys::Read, _) => {}
                (Keys::Chosen, true) => flags.extend(["optin", "caching-yes"]),
                (Keys::Chosen, false) => flags.push("optin"),
                (Keys::NotRefused, true) => flags.extend(["optout", "caching-no"]),
                (Keys::NotRefused, false) => flags.push("optout"),
                (Keys::Prefixes(all), _) => {
                    flags.push("bcast");
                    prefixes.clone_from(all);
                }
            }
            if wish.no_loop {
                flags.push("noloop");
            }
            let clients = s.shared.clients.lock();
            if wish.redirect.is_some_and(|id| !clients.contains_key(&id)) {
                flags.push("broken_redirect");
            }
        }
    }
    let redirect = redirect(s);
    s.out.map(3);
    s.out.bulk(b"flags");
    s.out.set(flags.len());
    flags.iter().for_each(|flag| s.out.bulk(flag.as_bytes()));
    s.out.bulk(b"redirect");
    s.out.int(redirect);
    s.out.bulk(b"prefixes");
    s.out.array(prefixes.len());
    prefixes.iter().for_each(|prefix| s.out.bulk(prefix));
    Ok(())
}
