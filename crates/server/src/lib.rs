//! FirnDB as a server: sockets and protocols around `firn_service`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`config`] | the table of settings; file, environment, flags |
//! | [`credentials`] | secrets and users loaded from files |
//! | [`denied`] | the remedy for a file that this user may not access |
//! | [`cluster`] | the server's Raft node: identity, membership, discovery |
//! | [`backup`] | continuous backups |
//! | [`http`] | the HTTP front end: routes, headers, bodies |
//! | [`dialect`] | the HTTP APIs of older stores |
//! | [`grpc`] | the gRPC front end, on the HTTP port: methods, messages, statuses |
//! | [`resp`] | the listener and the threads for `firn_resp`, the Redis protocol |
//! | [`task_health`] | the health of background tasks |
//! | [`telemetry`] | metrics and their history, logging, liveness and readiness |
//! | [`net`] | client sockets: binding, TLS, the connection limit, timeouts |
//! | [`http2`] | HTTP/2: stream scheduling, reply and idle timeouts |
//! | `retention` | how many changes are retained for watches |
//! | `tasks` | periodic background tasks |
//! | [`serve`] | startup, bootstrapping or joining a cluster, accept loop, draining and shutdown |
//!
//! A request passes through `serve` -> `http` -> `firn_service` -> engine and back. Requests on a connection are
//! independent of each other.
//!
//! Module order, bottom first (a module names only modules above it in this list): `blocking`, `drain`, `denied`,
//! `config`, `credentials`, `task_health`, `disconnects`, `offline`, `store_time`, `cluster`, `backup`, `telemetry`,
//! `net`, `http`, `dialect`, `grpc`, `http2`, `resp`, `retention`, `tasks`, `serve`.
#![recursion_limit = "256"]
#![deny(missing_docs)]

pub mod backup;
mod blocking;
pub mod cluster;
pub mod config;
pub mod credentials;
pub mod denied;
pub mod dialect;
mod disconnects;
mod drain;
pub mod grpc;
pub mod http;
pub mod http2;
pub mod net;
pub mod offline;
pub mod resp;
mod retention;
pub mod serve;
mod store_time;
pub mod task_health;
mod tasks;
pub mod telemetry;
