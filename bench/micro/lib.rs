//! Empty library. Run the benchmarks in `benches` with `cargo bench --manifest-path bench/micro/Cargo.toml [FILTER]`.
