//! Namespaces and administration over gRPC.

use firn_api::http::NamespaceBody;
use firn_service::error::Result;

use crate::grpc::proto::stats_response::Level;
use crate::grpc::proto::verify_response::Problem;
use crate::grpc::proto::{
    CheckpointRequest, CheckpointResponse, CompactRequest, CompactResponse, CreateNamespaceRequest,
    CreateNamespaceResponse, DropNamespaceRequest, DropNamespaceResponse, FlushRequest,
    FlushResponse, GetNamespaceRequest, ListNamespacesRequest, ListNamespacesResponse, Namespace,
    StatsRequest, StatsResponse, VerifyRequest, VerifyResponse,
};
use crate::grpc::{kv, subject};
use crate::http::RequestHandler;

fn namespace(ns: NamespaceBody) -> Namespace {
    Namespace {
        name: ns.name,
        approximate_keys: ns.approximate_keys,
        disk_bytes: ns.disk_bytes,
        memtable_bytes: ns.memtable_bytes,
    }
}

pub(crate) async fn list(
    frontend: &RequestHandler,
    _: ListNamespacesRequest,
) -> Result<ListNamespacesResponse> {
    let namespaces = frontend.service.namespaces().await?;
    Ok(ListNamespacesResponse {
        namespaces: namespaces.into_iter().map(namespace).collect(),
    })
}

pub(crate) async fn info(
    frontend: &RequestHandler,
    request: GetNamespaceRequest,
) -> Result<Namespace> {
    Ok(namespace(
        frontend.service.namespace_info(&request.name).await?,
    ))
}

pub(crate) async fn create(
    frontend: &RequestHandler,
    request: CreateNamespaceRequest,
) -> Result<CreateNamespaceResponse> {
    let created = frontend.service.create_namespace(&request.name).await?;
    Ok(CreateNamespaceResponse { created })
}

pub(crate) async fn remove(
    frontend: &RequestHandler,
    request: DropNamespaceRequest,
) -> Result<DropNamespaceResponse> {
    frontend.service.drop_namespace(&request.name).await?;
    Ok(DropNamespaceResponse {})
}

pub(crate) async fn flush(frontend: &RequestHandler, _: FlushRequest) -> Result<FlushResponse> {
    frontend.service.flush().await?;
    Ok(FlushResponse {})
}

pub(crate) async fn compact(
    frontend: &RequestHandler,
    request: CompactRequest,
) -> Result<CompactResponse> {
    let range = kv::non_empty_range(request.range)?;
    frontend
        .service
        .compact(subject::namespace(&request.namespace), range)
        .await?;
    Ok(CompactResponse {})
}

pub(crate) async fn checkpoint(
    frontend: &RequestHandler,
    request: CheckpointRequest,
) -> Result<CheckpointResponse> {
    let name = (!request.name.is_empty()).then_some(request.name);
    let path = frontend.service.checkpoint(name).await?;
    Ok(CheckpointResponse { path })
}

pub(crate) async fn verify(frontend: &RequestHandler, _: VerifyRequest) -> Result<VerifyResponse> {
    let report = frontend.service.verify().await?;
    let problems = report.problems.into_iter().map(|problem| Problem {
        path: problem.path,
        offset: problem.offset,
        detail: problem.detail,
    });
    Ok(VerifyResponse {
        clean: report.clean,
        files: report.files,
        bytes: report.bytes,
        entries: report.entries,
        log_operations: report.log_operations,
        problems: problems.collect(),
    })
}

pub(crate) async fn stats(frontend: &RequestHandler, _: StatsRequest) -> Result<StatsResponse> {
    let stats = frontend.stats().await?;
    let levels = stats.levels.into_iter().map(|level| Level {
        level: level.level,
        files: level.files,
        bytes: level.bytes,
    });
    Ok(StatsResponse {
        server_version: stats.server_version,
        uptime_ms: stats.uptime_ms,
        connections: stats.connections,
        last_version: stats.last_version,
        disk_bytes: stats.disk_bytes,
        compaction_debt_bytes: stats.compaction_debt_bytes,
        snapshots: stats.snapshots,
        oldest_snapshot_version: stats.oldest_snapshot_version,
        disk_full: stats.disk_full,
        poisoned: stats.poisoned,
        background_error: stats.background_error,
        memory: stats.memory,
        log: stats.log,
        blobs: stats.blobs,
        levels: levels.collect(),
        namespaces: stats.namespaces.into_iter().map(namespace).collect(),
        counters: stats.counters,
    })
}
