//! Compiles the protobuf definitions in pure Rust, so that `protoc` is not required.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "steading/v1/pipelines.proto",
        "steading/v1/agents.proto",
        "steading/v1/replication.proto",
        "steading/v1/cluster.proto",
        "steading/v1/backup.proto",
        "steading/v1/bridges.proto",
        "steading/v1/cache.proto",
        "steading/v1/cost.proto",
        "steading/v1/events.proto",
        "steading/v1/insights.proto",
        "steading/v1/join.proto",
        "steading/v1/oidc.proto",
        "steading/v1/fleet.proto",
        "steading/v1/projects.proto",
        "steading/v1/promotion.proto",
    ];
    for file in files {
        println!("cargo::rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["."])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("steading.bin"), prost::Message::encode_to_vec(&descriptors))?;
    // The `json` module finds a message's descriptor by its type name.
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    tonic_prost_build::configure().bytes(".").compile_fds_with_config(descriptors, config)?;
    // Use native `async fn` in the service traits. `async_trait` adds lifetime bounds to each
    // method, which stop rustc from caching its `Send` proofs (rust-lang/rust issue 87012). That
    // cost a third of the coordinator's compile time.
    let code = out.join("steading.v1.rs");
    let plain =
        std::fs::read_to_string(&code)?.replace("#[async_trait]", "#[trait_variant::make(Send)]");
    Ok(std::fs::write(code, plain)?)
}
