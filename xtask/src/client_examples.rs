//! `cargo xtask client-examples`: runs the examples of `docs/guides/redis-clients.md`, each against a new server.
//!
//! An example is the code block under the heading of its client. It runs as printed, except that its ports become
//! those of the server. The command installs nothing, and fails unless every example has run.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::{env, fs};

use crate::{Result, build_firn, file_error, redis, root, stdout, target};

const PAGE: &str = "docs/guides/redis-clients.md";
const EXAMPLES_HEADING: &str = "\n## Examples\n";
const FENCE: &str = "```";
/// The ports and the credentials that the examples use.
const RESP_PORT: &str = "6379";
const SENTINEL_PORT: &str = "26379";
const USER: &str = "app";
const PASSWORD: &str = "app-password";
const ADMIN_PASSWORD: &str = "a long password";
const ANY_PORT: &str = "127.0.0.1:0";
/// The time limit for compiling and running one example, in seconds.
const TIMEOUT_SECS: &str = "300";

/// The project of the C# example. It needs no package, so it builds without a registry.
const CSHARP_PROJECT: &str = r#"<Project Sdk="Microsoft.NET.Sdk">
  <PropertyGroup>
    <OutputType>Exe</OutputType>
    <TargetFramework>net$(BundledNETCoreAppTargetFrameworkVersion)</TargetFramework>
    <ImplicitUsings>enable</ImplicitUsings>
    <UseAppHost>false</UseAppHost>
  </PropertyGroup>
  <ItemGroup>
    <Reference Include="$(STACKEXCHANGE_REDIS_DIR)/*.dll" />
  </ItemGroup>
</Project>
"#;

#[derive(Clone, Copy)]
enum Language {
    CSharp,
    Go,
    Java,
    JavaScript,
    Python,
}

struct Client {
    /// The heading of the example.
    name: &'static str,
    language: Language,
    /// What the example prints: one number for each kind of connection.
    output: &'static str,
}

const CLIENTS: [Client; 6] = [
    Client {
        name: "Python: redis-py",
        language: Language::Python,
        output: "1\n2\n3\n",
    },
    Client {
        name: "Go: go-redis",
        language: Language::Go,
        output: "1\n2\n3\n",
    },
    Client {
        name: "Node.js: ioredis",
        language: Language::JavaScript,
        output: "1\n2\n3\n",
    },
    Client {
        name: "Java: Jedis",
        language: Language::Java,
        output: "1\n2\n3\n",
    },
    Client {
        name: "Java: Lettuce",
        language: Language::Java,
        output: "1\n2\n3\n",
    },
    Client {
        name: "C#: StackExchange.Redis",
        language: Language::CSharp,
        output: "1\n2\n",
    },
];

pub(crate) fn run_all(args: &[&str]) -> Result {
    let firn = match *args {
        [] => build_firn()?,
        [path] => redis::binary(path)?,
        _ => return Err("client-examples takes one binary".into()),
    };
    let path = root().join(PAGE);
    let page = fs::read_to_string(&path).map_err(file_error(&path))?;
    let sections = sections(&page);
    for (name, _) in &sections {
        if !CLIENTS.iter().any(|client| client.name == *name) {
            return Err(format!("add {name} of {PAGE} to CLIENTS in {}", file!()));
        }
    }
    let mut failed = Vec::new();
    for client in &CLIENTS {
        let result = example(&sections, client.name).and_then(|code| check(&firn, client, code));
        match result {
            Ok(()) => println!("ok      {}", client.name),
            Err(error) => {
                println!("FAILED  {}: {error}", client.name);
                failed.push(client.name);
            }
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(format!("failed or could not run: {}", failed.join(", ")))
}

/// The heading and the text of each section below the heading "Examples".
fn sections(page: &str) -> Vec<(&str, &str)> {
    let (_, rest) = page.split_once(EXAMPLES_HEADING).unwrap_or_default();
    let examples = rest.split("\n## ").next().unwrap_or_default();
    let sections = examples.split("\n### ").skip(1);
    sections.filter_map(|text| text.split_once('\n')).collect()
}

/// The code in the section `name`.
fn example<'a>(sections: &[(&str, &'a str)], name: &str) -> Result<&'a str> {
    let section = sections.iter().find(|(heading, _)| *heading == name);
    let (_, text) = section.ok_or(format!("{PAGE} has no such section"))?;
    let [_, block, _] = text.split(FENCE).collect::<Vec<_>>()[..] else {
        return Err(format!(
            "its section in {PAGE} needs exactly one code block"
        ));
    };
    let (_language, code) = block.split_once('\n').unwrap_or_default();
    Ok(code)
}

fn check(firn: &Path, client: &Client, code: &str) -> Result {
    let (variable, need) = client.language.requirement();
    let Some(location) = env::var_os(variable) else {
        return Err(format!("not run: set {variable} to {need}"));
    };
    let dir =
        target("client-examples").join(client.name.replace(|c: char| !c.is_alphanumeric(), ""));
    if dir.exists() {
        fs::remove_dir_all(&dir).map_err(file_error(&dir))?;
    }
    fs::create_dir_all(&dir).map_err(file_error(&dir))?;
    let server = Server::start(firn, &dir)?;
    let code = server.with_own_ports(code)?;
    let mut command = client.language.prepare(&dir, &code, Path::new(&location))?;
    let output = command.output();
    let output = output.map_err(|error| format!("cannot run {command:?}: {error}"))?;
    let printed = String::from_utf8_lossy(&output.stdout);
    if output.status.success() && printed == client.output {
        return Ok(());
    }
    Err(format!(
        "{command:?} ended with {} and printed {printed:?}; expected {:?}\n{}",
        output.status,
        client.output,
        String::from_utf8_lossy(&output.stderr)
    ))
}

impl Language {
    /// The environment variable that locates the client library, and what its value must be.
    fn requirement(self) -> (&'static str, &'static str) {
        match self {
            Self::CSharp => (
                "STACKEXCHANGE_REDIS_DIR",
                "the absolute path of a directory with StackExchange.Redis.dll and its dependencies",
            ),
            Self::Go => (
                "GO_REDIS_PROJECT",
                "the directory of a Go project that depends on go-redis v9",
            ),
            Self::Java => (
                "CLASSPATH",
                "the absolute paths of Jedis, Lettuce and their dependencies",
            ),
            Self::Python => (
                "PYTHONPATH",
                "the absolute path of a directory with the package redis",
            ),
            Self::JavaScript => (
                "NODE_PATH",
                "the absolute path of a node_modules directory with ioredis",
            ),
        }
    }

    /// Writes `code` into `dir`, and returns the command that runs it. `location` is the value of the variable.
    fn prepare(self, dir: &Path, code: &str, location: &Path) -> Result<Command> {
        let source = dir.join(match self {
            Self::CSharp => "Example.cs",
            Self::Go => "example.go",
            Self::Java => "Example.java",
            Self::JavaScript => "example.cjs",
            Self::Python => "example.py",
        });
        write(&source, code)?;
        let mut command = Command::new("timeout");
        command.arg(TIMEOUT_SECS).current_dir(dir);
        match self {
            Self::CSharp => {
                write(&dir.join("Example.csproj"), CSHARP_PROJECT)?;
                command.args(["dotnet", "run", "--disable-build-servers"]);
                command.env("DOTNET_NOLOGO", "1")
            }
            Self::Go => command
                .args(["go", "run"])
                .arg(source)
                .current_dir(location),
            Self::Java => command.arg("java").arg(source),
            Self::JavaScript => command.arg("node").arg(source),
            Self::Python => command.arg("python3").arg(source),
        };
        Ok(command)
    }
}

fn write(path: &Path, text: &str) -> Result {
    fs::write(path, text).map_err(file_error(path))
}

/// A server that is set up as the page describes. Dropping it ends the process.
struct Server {
    process: Child,
    /// The line with the addresses of the listeners.
    ready_line: String,
}

impl Server {
    fn start(firn: &Path, dir: &Path) -> Result<Self> {
        let admin_password = dir.join("admin.txt");
        let user_password = dir.join("app.txt");
        write(&admin_password, ADMIN_PASSWORD)?;
        write(&user_password, PASSWORD)?;
        let log_path = dir.join("server.log");
        let log = fs::File::create(&log_path).map_err(file_error(&log_path))?;

        let mut serve = Command::new(firn);
        serve.args(["serve", "--http", ANY_PORT, "--resp", ANY_PORT]);
        serve.args(["--sentinel-addr", ANY_PORT, "--sentinel-open"]);
        serve.arg("--data-dir").arg(dir.join("data"));
        serve.arg("--password-file").arg(&admin_password);
        let process = serve.stdout(Stdio::piped()).stderr(log).spawn();
        let mut server = Self {
            process: process.map_err(file_error(firn))?,
            ready_line: String::new(),
        };
        if let Some(output) = &mut server.process.stdout {
            let read = BufReader::new(output).read_line(&mut server.ready_line);
            read.map_err(file_error(firn))?;
        }
        if !server.ready_line.starts_with("ready ") {
            return Err(format!("firn did not start: see {}", log_path.display()));
        }

        let mut add_user = Command::new(firn);
        add_user.args(["user", "set", USER, "--grant", "read", "--grant", "write"]);
        add_user.arg("--server").arg(server.address("http")?);
        add_user.arg("--password-file").arg(admin_password);
        stdout(add_user.arg("--new-password-file").arg(user_password))?;
        Ok(server)
    }

    fn address(&self, listener: &str) -> Result<&str> {
        let mut words = self.ready_line.split_whitespace();
        let address = words.find_map(|word| word.strip_prefix(listener)?.strip_prefix('='));
        address.ok_or(format!("firn reports no {listener} listener"))
    }

    fn port(&self, listener: &str) -> Result<&str> {
        let address = self.address(listener)?;
        Ok(address.rsplit(':').next().unwrap_or(address))
    }

    /// Replaces the ports in an example with those of this server.
    fn with_own_ports(&self, code: &str) -> Result<String> {
        let resp_port = self.port("resp")?;
        // Split first: the Sentinel's port, and possibly its replacement, contains the digits of the other.
        let parts = code.split(SENTINEL_PORT);
        let parts: Vec<_> = parts
            .map(|part| part.replace(RESP_PORT, resp_port))
            .collect();
        Ok(parts.join(self.port("sentinel")?))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
