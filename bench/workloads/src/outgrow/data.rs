//! Data directories: their keys and values, and how they are loaded, kept and reused.

use std::collections::VecDeque;
use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::Result;
use crate::client::{Client, Reply, scatter};
use crate::outgrow::options::Options;
use crate::server::{Server, evict};

pub(super) const KEY_BYTES: u64 = 16;
/// The size of one `MSET` of the load, and the number of them in flight.
const LOAD_BYTES: u64 = 100_000;
const LOAD_DEPTH: usize = 4;
/// The file that marks a directory as completely loaded.
const COMPLETE: &str = "complete";

/// The values of a data set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Values {
    /// 100 bytes that compress to half.
    Compressible,
    /// 100 random bytes.
    Small,
    /// 1,000 random bytes.
    Large,
    /// A customer record in JSON, with random numbers and words.
    Json,
}

impl Values {
    pub(super) fn bytes(self) -> u64 {
        match self {
            Self::Compressible | Self::Small => 100,
            Self::Large => 1_000,
            Self::Json => 300,
        }
    }

    fn append(self, out: &mut Vec<u8>, seed: u64) {
        let start = out.len();
        let len = self.bytes() as usize;
        if self == Self::Json {
            out.extend_from_slice(customer(seed).as_bytes());
            out.resize(start + len, b' ');
            return;
        }
        let random = if self == Self::Compressible {
            len / 2
        } else {
            len
        };
        for word in 0..random.div_ceil(4) as u64 {
            let word = scatter(seed << 8 | word, 1 << 32) as u32;
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.truncate(start + random);
        out.extend_from_within(start..start + len - random);
    }

    /// Appends an `MSET` of the keys with these numbers.
    pub(super) fn append_mset(self, out: &mut Vec<u8>, numbers: &[u64]) -> Result {
        write!(out, "*{}\r\n$4\r\nMSET\r\n", 1 + 2 * numbers.len())?;
        for &number in numbers {
            write!(
                out,
                "${KEY_BYTES}\r\nkey:{number:012}\r\n${}\r\n",
                self.bytes()
            )?;
            self.append(out, number);
            out.extend_from_slice(b"\r\n");
        }
        Ok(())
    }
}

/// A JSON document of a little under 300 bytes.
fn customer(id: u64) -> String {
    const NAMES: [&str; 8] = [
        "Ada", "Bo", "Chen", "Dara", "Emil", "Fatima", "Goran", "Hana",
    ];
    const CITIES: [&str; 8] = [
        "Oslo", "Lima", "Pune", "Graz", "Accra", "Kyoto", "Quito", "Perth",
    ];
    let random = |field: u64, limit: u64| scatter(id << 8 | field, limit);
    let name = NAMES[random(0, 8) as usize];
    let document = serde_json::json!({
        "id": id,
        "name": name,
        "email": format!("{name}{}@example.com", random(1, 100_000)),
        "address": { "city": CITIES[random(2, 8) as usize], "postal_code": random(3, 100_000) },
        "session": format!("{:012x}", random(4, 1 << 48)),
        "last_login": 1_700_000_000 + random(5, 30_000_000),
        "balance_cents": random(6, 1_000_000),
        "preferences": { "newsletter": random(7, 2) == 0, "language": "en", "theme": "dark" },
        "status": "active",
    });
    document.to_string()
}

/// Appends a `GET` of a key. A `suffix` makes it a missing key that sorts between existing ones.
pub(super) fn append_get(out: &mut Vec<u8>, number: u64, suffix: &str) -> Result {
    let len = KEY_BYTES + suffix.len() as u64;
    Ok(write!(
        out,
        "*2\r\n$3\r\nGET\r\n${len}\r\nkey:{number:012}{suffix}\r\n"
    )?)
}

/// A step that visits every number below `keys` once, in scattered order.
fn scattering_step(keys: u64) -> u64 {
    const GOLDEN_RATIO: f64 = 0.618_033_988_75;
    let is_coprime = |step: &u64| {
        let mut pair = (*step, keys);
        while pair.1 != 0 {
            pair = (pair.1, pair.0 % pair.1);
        }
        pair.0 == 1
    };
    ((keys as f64 * GOLDEN_RATIO) as u64..keys)
        .find(is_coprime)
        .unwrap_or(1)
}

/// A loaded data directory. Unless it is kept, it is removed when dropped.
pub(super) struct Data {
    dir: PathBuf,
    _temporary: Option<tempfile::TempDir>,
    pub(super) keys: u64,
    /// The flags of the servers that use it.
    flags: Vec<String>,
}

impl Data {
    /// Loads the keys into a server with `flags`, unless an earlier run has kept them.
    pub(super) fn prepare(
        options: &Options,
        keys: u64,
        values: Values,
        flags: Vec<String>,
    ) -> Result<Self> {
        let order = if options.random_order {
            "scattered"
        } else {
            "sorted"
        };
        let name = format!("outgrow-{keys}-{values:?}-{order}{}", flags.concat()).to_lowercase();
        let mut data = Self {
            dir: options.dir.join(name),
            _temporary: None,
            keys,
            flags,
        };
        if data.dir.join(COMPLETE).exists() {
            eprintln!("reusing {}", data.dir.display());
            return Ok(data);
        }
        if !options.keep {
            let temporary = tempfile::tempdir_in(&options.dir)?;
            data = Self {
                dir: temporary.path().to_owned(),
                _temporary: Some(temporary),
                ..data
            };
        } else if data.dir.exists() {
            return Err(
                format!("{} is not completely loaded: remove it", data.dir.display()).into(),
            );
        }
        eprintln!("loading {keys} keys into {}", data.dir.display());
        let server = data.serve(Command::new(&options.firn))?;
        let step = if options.random_order {
            scattering_step(keys)
        } else {
            1
        };
        load(&server, keys, values, step)?;
        Client::connect(&server.resp)?.pipeline(&["SAVE".into()])?;
        settle(&server)?;
        server.stop()?;
        fs::write(data.dir.join(COMPLETE), "")?;
        Ok(data)
    }

    /// Starts a server on the data. `command` runs the binary.
    pub(super) fn serve(&self, command: Command) -> Result<Server> {
        let mut flags = vec!["--durability", "buffered"];
        flags.extend(self.flags.iter().map(String::as_str));
        Server::start_command(command, Some(&self.dir.join("data")), &flags)
    }

    /// The SSTables and blob files.
    fn files(&self) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        let mut dirs = vec![self.dir.clone()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir)? {
                let path = entry?.path();
                if path.is_dir() {
                    dirs.push(path);
                } else if path
                    .extension()
                    .is_some_and(|kind| kind == "sst" || kind == "blob")
                {
                    files.push(path);
                }
            }
        }
        Ok(files)
    }

    /// The size of the data on disk. No server may run.
    pub(super) fn disk_bytes(&self) -> Result<u64> {
        self.files()?
            .iter()
            .map(|file| Ok(fs::metadata(file)?.len()))
            .sum()
    }

    /// Reads the data into the page cache. No server may run.
    pub(super) fn warm(&self) -> Result {
        for file in self.files()? {
            std::io::copy(&mut fs::File::open(file)?, &mut std::io::sink())?;
        }
        Ok(())
    }

    /// Drops the data from the page cache, where it would not count against a new cgroup. No server may run.
    pub(super) fn evict(&self) -> Result {
        self.files()?.iter().try_for_each(|file| evict(file))
    }
}

/// Writes the keys `0`, `step`, `2 * step` and so on, modulo `keys`. Repeats the writes that the server refuses.
fn load(server: &Server, keys: u64, values: Values, step: u64) -> Result {
    const MAX_REFUSALS: u32 = 1_000;
    let mut client = Client::connect(&server.resp)?;
    let per_command = LOAD_BYTES / (KEY_BYTES + values.bytes());
    let mut starts = (0..keys).step_by(per_command as usize);
    let mut in_flight = VecDeque::new();
    let mut refusals = 0;
    loop {
        while in_flight.len() < LOAD_DEPTH
            && let Some(start) = starts.next()
        {
            let number = |at| (u128::from(at) * u128::from(step) % u128::from(keys)) as u64;
            let numbers: Vec<u64> = (start..keys.min(start + per_command)).map(number).collect();
            let mut request = Vec::new();
            values.append_mset(&mut request, &numbers)?;
            client.send(&request)?;
            in_flight.push_back(request);
        }
        let Some(request) = in_flight.pop_front() else {
            return Ok(());
        };
        if let Reply::Error(error) = client.reply()? {
            refusals += 1;
            if refusals == MAX_REFUSALS {
                return Err(format!("the load is refused: {error}").into());
            }
            std::thread::sleep(Duration::from_millis(100));
            client.send(&request)?;
            in_flight.push_back(request);
        } else {
            refusals = 0;
        }
    }
}

/// Waits until the server has stopped flushing and compacting.
pub(super) fn settle(server: &Server) -> Result {
    const QUIET_BYTES: u64 = 100_000;
    loop {
        let before = server.io_counter("wchar")?;
        std::thread::sleep(Duration::from_secs(2));
        if server.io_counter("wchar")? - before < QUIET_BYTES {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn scattered_order_visits_every_key() {
        for keys in [1, 2, 10, 210, 1_000, 4_096] {
            let step = scattering_step(keys);
            let visited: BTreeSet<_> = (0..keys).map(|at| at * step % keys).collect();
            assert_eq!(visited.len() as u64, keys);
        }
    }
}
