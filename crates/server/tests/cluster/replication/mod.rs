//! Members, failovers and the agreement of replicas.

mod agreement;
mod disconnects;
mod nodes;
mod standby;
mod watch;
