//! Tests of the Helm chart, the compose file and the alerts, against the real programs that use them.

use std::path::PathBuf;

use crate::tools::{self, Toolset};
use crate::{Result, build_firn, chart, clients, isolated, redis, run};

const KUBERNETES: Toolset = Toolset {
    name: "kubernetes",
    programs: &[
        ("etcd", "etcd"),
        chart::HELM,
        ("kube-apiserver", "kubernetes-server"),
        ("kube-controller-manager", "kubernetes-server"),
        ("kubectl", "kubernetes-client"),
        ("openssl", "openssl"),
    ],
};

/// `cargo xtask kubernetes`.
pub(crate) fn kubernetes(args: &[&str]) -> Result {
    let firn = binary("kubernetes", args)?;
    let tools = KUBERNETES.find_or_install()?;
    tools::install_from_debian("ip", "iproute2")?;
    let python = clients::virtualenv("kubernetes-python", &["PyYAML"])?;
    let script = |name: &str| {
        let mut command = tools.command(&python);
        command.arg("-B").arg(format!("tests/kubernetes/{name}"));
        command
    };
    run("chart", &mut script("test_chart.py"))?;
    run("helm install", script("test_install.py").arg(&firn))?;
    run("helm", script("test_helm.py").arg(&firn))?;
    run("disasters", script("test_disasters.py").arg(&firn))?;
    run("helm template", script("test_template.py").arg(&firn))
}

/// `cargo xtask alerts`.
pub(crate) fn alerts(args: &[&str]) -> Result {
    let firn = binary("alerts", args)?;
    // The package on conda-forge has no promtool.
    let tools = tools::unpack_from_debian("prometheus", &["prometheus", "promtool"])?;
    // This also checks the rules that the file names.
    let config = ["check", "config", "deploy/prometheus/prometheus.yml"];
    run("promtool", tools.command("promtool").args(config))?;
    for script in ["deploy/prometheus/check.py", "tests/monitoring/alerts.py"] {
        let mut python = tools.command("python3");
        run(
            script,
            &mut isolated(python.args(["-B", script]).arg(&firn)),
        )?;
    }
    Ok(())
}

/// `cargo xtask compose`.
pub(crate) fn compose(args: &[&str]) -> Result {
    let firn = binary("compose", args)?;
    let podman = "podman podman-compose aardvark-dns netavark iptables";
    tools::install_from_debian("podman-compose", podman)?;
    for program in ["catatonit", "curl", "runc"] {
        tools::install_from_debian(program, program)?;
    }
    tools::install_from_debian("ip", "iproute2")?;
    let tools = tools::unpack_from_debian("prometheus", &["prometheus"])?;
    run("compose", tools.command("deploy/check.sh").arg(&firn))
}

/// The `firn` that `args` names, or else a debug build.
fn binary(command: &str, args: &[&str]) -> Result<PathBuf> {
    match *args {
        [] => build_firn(),
        [path] => redis::binary(path),
        _ => Err(format!("{command} takes one binary")),
    }
}
