use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use firn_io::clock::SystemClock;
use firn_io::exec::ThreadPool;
use firn_io::fs::Fs;
use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::{Rng, SeededEntropy};
use parking_lot::Mutex as SyncMutex;

use super::*;
use crate::types::Membership;

const VOTE: Vote = Vote {
    term: 3,
    node: 1,
    committed: true,
};
const LAST: Option<LogId> = Some(LogId { term: 3, index: 70 });
const SENT: &str = "/sender/snapshots/3-70-0";
const STATE_DIR: &str = "/receiver/state-000001";
const INCOMING: &str = "/receiver/incoming";

fn env(disk: &MemFs) -> Env {
    Env {
        fs: Arc::new(disk.clone()),
        clock: Arc::new(SystemClock::new()),
        entropy: Arc::new(SeededEntropy::new(1)),
        exec: Arc::new(ThreadPool::new(2)),
    }
}

type Files = BTreeMap<String, Vec<u8>>;

fn read_all(fs: &Arc<dyn Fs>, dir: &Path) -> Files {
    let mut files = Files::new();
    for entry in fs.list(dir).unwrap() {
        let file = fs.open(&dir.join(&entry.name), OpenMode::Read).unwrap();
        let mut bytes = vec![0; entry.len as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        files.insert(entry.name, bytes);
    }
    files
}

fn write_all(disk: &MemFs, dir: &str, files: &Files) {
    disk.create_dir_durable(Path::new(dir)).unwrap();
    for (name, bytes) in files {
        let path = Path::new(dir).join(name);
        let file = disk.open(&path, OpenMode::Create).unwrap();
        file.write_at(bytes, 0).unwrap();
        file.sync_data().unwrap();
    }
    disk.sync_dir(Path::new(dir)).unwrap();
}

/// Sample engine files, including an empty one, two with identical contents, and several that span multiple chunks.
fn files() -> Files {
    let mut rng = Rng::new(7);
    let mut random = |len: usize| {
        let mut bytes = vec![0; len];
        rng.fill_bytes(&mut bytes);
        bytes
    };
    let duplicate = random(2500);
    [
        ("000012.sst", random(10_000)),
        ("000013.sst", duplicate.clone()),
        ("000014.sst", random(4_000)),
        ("000015.blob", duplicate),
        ("CURRENT", b"MANIFEST-000003\n".to_vec()),
        ("EMPTY", Vec::new()),
        ("MANIFEST-000003", random(700)),
    ]
    .map(|(name, bytes)| (name.to_owned(), bytes))
    .into()
}

/// The fault to inject into the request with the given number.
#[derive(Clone, Copy, Debug, PartialEq)]
enum LinkFault {
    Healthy,
    /// This and all later requests are undeliverable.
    CutAt(u64),
    /// The request is lost.
    LoseAt(u64),
    /// The request is delivered but its response is lost.
    LoseAnswerAt(u64),
    /// A bit is flipped in a way that the chunk's checksum does not detect.
    DamageAt(u64),
    /// The request is delivered twice.
    RepeatAt(u64),
}

/// A transport to one receiver, with fault injection.
struct FaultyLink {
    snapshot_receiver: Arc<SnapshotReceiver>,
    fault: SyncMutex<LinkFault>,
    count: AtomicU64,
    chunk_bytes: AtomicU64,
    /// The files of each installed snapshot.
    installed: Arc<SyncMutex<Vec<Files>>>,
}

impl fmt::Debug for FaultyLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FaultyLink")
    }
}

async fn answer(
    snapshot_receiver: &SnapshotReceiver,
    request: Request,
    installed: &SyncMutex<Vec<Files>>,
) -> Response {
    let answer = match request {
        Request::SnapshotOffer { vote, meta, files } => {
            let offered = snapshot_receiver.offer((vote, meta, files), Path::new(STATE_DIR));
            offered.await.map_err(Refusal::from)
        }
        Request::SnapshotChunk(chunk) => snapshot_receiver.chunk(chunk).await,
        Request::SnapshotInstall { vote, last } => {
            let install = |snapshot: Snapshot| async move {
                let (fs, dir) = snapshot.location();
                installed.lock().push(read_all(fs, dir));
                Ok(VOTE)
            };
            snapshot_receiver.install(vote, last, install).await
        }
        other => panic!("{other:?}"),
    };
    answer.unwrap_or_else(Response::Refused)
}

impl Transport for FaultyLink {
    fn call(
        &self,
        _: &Peer,
        class: Class,
        request: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, std::result::Result<Bytes, TransportError>> {
        assert_eq!(class, Class::Bulk);
        let number = self.count.fetch_add(1, Ordering::SeqCst);
        let fault = *self.fault.lock();
        let mut request = Request::decode(&request).unwrap();
        if let Request::SnapshotChunk(chunk) = &mut request {
            let bytes = chunk.bytes.len() as u64;
            self.chunk_bytes.fetch_add(bytes, Ordering::SeqCst);
            if fault == LinkFault::DamageAt(number) {
                let mut bytes = chunk.bytes.to_vec();
                bytes[0] ^= 1;
                chunk.crc = crc32c(&bytes);
                chunk.bytes = bytes.into();
            }
        }
        let (snapshot_receiver, installed) = (
            Arc::clone(&self.snapshot_receiver),
            Arc::clone(&self.installed),
        );
        // Requests start in call order.
        let delivered = async move {
            if fault == LinkFault::RepeatAt(number) {
                answer(&snapshot_receiver, request.clone(), &installed).await;
            }
            answer(&snapshot_receiver, request, &installed).await
        };
        let delivered: BoxFuture<'static, Response> = match fault {
            LinkFault::CutAt(at) if number >= at => {
                return Box::pin(async { Err(TransportError::Unreachable("cut".into())) });
            }
            LinkFault::LoseAt(at) if number == at => {
                return Box::pin(async { Err(TransportError::Timeout) });
            }
            _ => Box::pin(delivered),
        };
        let task = tokio::spawn(delivered);
        Box::pin(async move {
            let answer = task.await.unwrap();
            if fault == LinkFault::LoseAnswerAt(number) {
                return Err(TransportError::Lost("the answer is lost".into()));
            }
            Ok(answer.encode().into())
        })
    }
}

/// A sender with a snapshot, and a receiver.
struct Pair {
    sender: Env,
    link: Arc<FaultyLink>,
}

impl Pair {
    fn new(receiver: &MemFs) -> Self {
        Self::to(env(receiver))
    }

    fn to(receiver: Env) -> Self {
        let disk = MemFs::new();
        write_all(&disk, SENT, &files());
        receiver
            .fs
            .create_dir_durable(Path::new(STATE_DIR))
            .unwrap();
        let snapshot_receiver = SnapshotReceiver::new(receiver, PathBuf::from(INCOMING), 0);
        Self {
            sender: env(&disk),
            link: Arc::new(FaultyLink {
                snapshot_receiver: Arc::new(snapshot_receiver),
                fault: SyncMutex::new(LinkFault::Healthy),
                count: AtomicU64::new(0),
                chunk_bytes: AtomicU64::new(0),
                installed: Arc::default(),
            }),
        }
    }

    async fn send(&self, fault: LinkFault) -> std::result::Result<Vote, TransportError> {
        *self.link.fault.lock() = fault;
        let snapshot = Snapshot::received(
            self.sender.clone(),
            PathBuf::from(SENT),
            SnapshotMeta {
                last: LAST,
                membership_id: None,
                membership: Membership::default(),
            },
        );
        let sender = Sender {
            env: self.sender.clone(),
            transport: Arc::clone(&self.link) as _,
            options: TransferOptions {
                chunk_bytes: 1000,
                in_flight: 3,
                ..TransferOptions::default()
            },
        };
        let to = Peer {
            id: 2,
            address: "there".into(),
        };
        sender.send(to, VOTE, snapshot).await
    }

    fn sent(&self) -> u64 {
        self.link.chunk_bytes.load(Ordering::SeqCst)
    }

    fn check_installed(&self) {
        let installed = self.link.installed.lock();
        assert_eq!(installed.len(), 1, "installed once");
        assert!(
            installed[0] == files(),
            "the installed snapshot equals the sent one"
        );
    }
}

/// Total bytes to send. The two identical files count once.
const ALL_BYTES: u64 = 10_000 + 2_500 + 4_000 + 16 + 700;

#[tokio::test]
async fn all_files_arrive_and_nothing_is_left_over() {
    let disk = MemFs::new();
    let pair = Pair::new(&disk);
    assert_eq!(pair.send(LinkFault::Healthy).await, Ok(VOTE));
    pair.check_installed();
    assert!(pair.sent() <= ALL_BYTES + 3_000, "{}", pair.sent());
    assert!(!disk.exists(Path::new(INCOMING)).unwrap());
    // The sender may retry after a lost response. The snapshot is not installed twice.
    assert_eq!(pair.send(LinkFault::Healthy).await, Ok(VOTE));
    pair.check_installed();
}

#[tokio::test]
async fn files_that_the_receiver_has_are_not_sent() {
    let disk = MemFs::new();
    let pair = Pair::new(&disk);
    let mut local_files = files();
    // A different file with the same name and length. Mutable files such as the manifest are never reused.
    local_files.insert("000014.sst".into(), vec![9; 4_000]);
    // The same file under another name, and a decoy with only the same length.
    let renamed = local_files
        .insert("000012.sst".into(), vec![9; 10_000])
        .unwrap();
    local_files.insert("000090.sst".into(), renamed);
    write_all(&disk, STATE_DIR, &local_files);
    assert_eq!(pair.send(LinkFault::Healthy).await, Ok(VOTE));
    pair.check_installed();
    assert_eq!(pair.sent(), 4_000 + 16 + 700);
    assert!(read_all(&(Arc::new(disk) as Arc<dyn Fs>), Path::new(STATE_DIR)) == local_files);
}

#[tokio::test]
async fn a_file_that_the_receiver_cannot_read_is_sent() {
    let disk = MemFs::new();
    write_all(&disk, STATE_DIR, &files());
    let faults = FaultFs::new(Arc::new(disk.clone()), 1);
    let damaged = "state-000001/000012.sst";
    faults.add_rule(Rule::new(Fault::Io).on(OpKind::Read).path_contains(damaged));
    let pair = Pair::to(Env {
        fs: Arc::new(faults),
        ..env(&disk)
    });
    assert_eq!(pair.send(LinkFault::Healthy).await, Ok(VOTE));
    pair.check_installed();
    assert_eq!(pair.sent(), 10_000 + 16 + 700);
}

#[tokio::test]
async fn a_transfer_survives_an_interruption_at_every_step() {
    for broken in 0..25 {
        for fault in [
            LinkFault::CutAt(broken),
            LinkFault::LoseAt(broken),
            LinkFault::LoseAnswerAt(broken),
            LinkFault::DamageAt(broken),
            LinkFault::RepeatAt(broken),
        ] {
            let pair = Pair::new(&MemFs::new());
            let first = pair.send(fault).await;
            if matches!(fault, LinkFault::CutAt(_)) {
                let sent = pair.sent();
                match first {
                    Ok(vote) => assert_eq!(vote, VOTE),
                    Err(error) => {
                        assert!(error.to_string().contains("cut"), "{error}");
                        assert_eq!(pair.send(LinkFault::Healthy).await, Ok(VOTE));
                        // Chunks that had arrived were not resent. Chunks in flight may have been.
                        assert!(pair.sent() <= ALL_BYTES.max(sent) + 8_000, "{fault:?}");
                    }
                }
            } else {
                assert_eq!(first, Ok(VOTE), "{fault:?}");
            }
            pair.check_installed();
        }
    }
}

#[tokio::test]
async fn a_receiver_resumes_with_its_valid_files_after_a_power_loss() {
    for (seed, mode) in (0..30).zip(
        [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn]
            .into_iter()
            .cycle(),
    ) {
        let disk = MemFs::new();
        let before = Pair::new(&disk);
        let cut = LinkFault::CutAt(2 + seed % 18);
        before.send(cut).await.unwrap_err();
        let after = Pair::new(&disk.crash(seed, mode));
        assert_eq!(after.send(LinkFault::Healthy).await, Ok(VOTE));
        after.check_installed();
    }
}

#[tokio::test]
async fn invalid_requests_are_refused() {
    let disk = MemFs::new();
    let pair = Pair::new(&disk);
    let snapshot_receiver = &pair.link.snapshot_receiver;
    let file = |name: &str, bytes| SnapshotFile {
        name: name.into(),
        bytes,
        checksum: 5,
    };
    let offer = |files| async move {
        let offer = (VOTE, SnapshotMeta::default(), files);
        let offered = snapshot_receiver.offer(offer, Path::new(STATE_DIR));
        offered.await.map_err(Refusal::from)
    };
    for name in ["", ".", "..", "../HOME", "a/b", ".hidden", "a\0b", "a\nb"] {
        let refused = offer(vec![file(name, 1)]).await;
        assert!(matches!(refused, Err(Refusal::Malformed(_))), "{name:?}");
    }
    for files in [
        vec![file("a", 1), file("a", 1)],
        vec![file("a", u64::MAX), file("b", 1)],
    ] {
        assert!(matches!(offer(files).await, Err(Refusal::Malformed(_))));
    }
    disk.set_capacity(1 << 30);
    let Err(Refusal::Failed(text)) = offer(vec![file("a", 1 << 40)]).await else {
        panic!("an oversized snapshot was accepted");
    };
    assert!(text.contains("must stay free"), "{text}");
    let chunk = |file, offset, bytes: &'static [u8]| SnapshotChunk {
        last: None,
        file,
        offset,
        crc: crc32c(bytes),
        bytes: Bytes::from_static(bytes),
    };
    let nothing_offered = snapshot_receiver.chunk(chunk(0, 0, b"x")).await;
    assert!(matches!(nothing_offered, Err(Refusal::Malformed(_))));
    assert_eq!(
        offer(vec![file("a", 10)]).await,
        Ok(Response::SnapshotProgress(vec![0]))
    );
    for wrong in [
        chunk(1, 0, b"x"),
        chunk(0, 0, b""),
        chunk(0, 8, b"xyz"),
        chunk(0, u64::MAX, b"x"),
        chunk(0, 1, b"a gap"),
        SnapshotChunk {
            crc: 0,
            ..chunk(0, 0, b"x")
        },
    ] {
        let refused = snapshot_receiver.chunk(wrong.clone()).await;
        assert!(matches!(refused, Err(Refusal::Malformed(_))), "{wrong:?}");
    }
    let never = |_| async { panic!("the snapshot is incomplete") };
    let early = snapshot_receiver.install(VOTE, None, never).await;
    assert!(matches!(early, Err(Refusal::Malformed(_))));
    // The contents do not match the offered hash, so the file starts over.
    let wrong = snapshot_receiver.chunk(chunk(0, 0, b"0123456789")).await;
    assert!(matches!(wrong, Err(Refusal::Malformed(_))));
    assert_eq!(
        offer(vec![file("a", 10)]).await,
        Ok(Response::SnapshotProgress(vec![0]))
    );
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_transfer_is_removed() {
    let disk = MemFs::new();
    let pair = Pair::new(&disk);
    pair.send(LinkFault::CutAt(6)).await.unwrap_err();
    let snapshot_receiver = &pair.link.snapshot_receiver;
    snapshot_receiver.remove_abandoned().await.unwrap();
    assert!(disk.exists(Path::new(INCOMING)).unwrap());
    tokio::time::advance(INCOMING_TTL).await;
    snapshot_receiver.remove_abandoned().await.unwrap();
    assert!(!disk.exists(Path::new(INCOMING)).unwrap());
    assert_eq!(pair.send(LinkFault::Healthy).await, Ok(VOTE));
    pair.check_installed();
}
