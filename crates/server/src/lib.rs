//! FirnDB as a server: sockets and protocols around `firn_service`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`config`] | the table of settings; file, environment, flags |
//! | [`credentials`] | secrets and users loaded from files |
//! | [`cluster`] | the server's Raft node: identity, bootstrap, membership, discovery |
//! | [`backup`] | continuous backups |
//! | `rehearsal` | test restores of the newest backup |
//! | [`http`] | the HTTP front end: routes, headers, bodies |
//! | [`dialect`] | the HTTP APIs of older stores |
//! | [`grpc`] | the gRPC front end, on the HTTP port: methods, messages, statuses |
//! | [`resp`] | the RESP (Redis protocol) front end |
//! | [`pulse`] | the last hour of metrics and events, for the console |
//! | [`metrics`] | Prometheus metrics and `/metrics` |
//! | `process` | process statistics from the operating system |
//! | [`health`] | liveness and readiness |
//! | [`logging`] | non-blocking logging to standard error |
//! | `exposure` | which addresses the server may listen on |
//! | [`net`] | client connections: TLS and the connection limit |
//! | [`connection`] | timeouts for slow HTTP clients |
//! | `read_ahead` | input buffering for clients that pipeline requests without reading replies |
//! | [`multiplex`] | HTTP/2: stream scheduling, reply and idle timeouts |
//! | `chores` | periodic background tasks |
//! | [`serve`] | startup, accept loop, draining and shutdown |
//!
//! A request passes through `serve` -> `http` -> `firn_service` -> engine and back. Requests on a connection are
//! independent of each other.
//!
//! Module order, bottom first (a module names only modules above it in this list): `blocking`, `bound`, `drain`,
//! `config`, `credentials`, `exposure`, `pulse`, `logging`, `net::stream`, `net::handshake`, `cluster`, `read_ahead`,
//! `connection`, `process`, `rehearsal`, `backup`, `metrics`, `net::listen`, `health`, `http`, `cluster::lobby`,
//! `cluster::join`, `dialect`, `grpc`, `multiplex`, `resp`, `chores`, `serve`.
#![recursion_limit = "256"]
#![deny(missing_docs)]

pub mod backup;
mod blocking;
mod bound;
mod chores;
pub mod cluster;
pub mod config;
pub mod connection;
pub mod credentials;
pub mod dialect;
mod drain;
mod exposure;
pub mod grpc;
pub mod health;
pub mod http;
pub mod logging;
pub mod metrics;
pub mod multiplex;
pub mod net;
mod process;
pub mod pulse;
mod read_ahead;
mod rehearsal;
pub mod resp;
pub mod serve;
