#!/bin/sh
# Installs the six client libraries below target/, and runs `cargo xtask client-examples` with them.
# Needs python3 with pip, npm, go, Maven with a JDK, the .NET SDK, and access to their registries.
set -eu
cd "$(dirname "$0")/../.."
libraries="$PWD/target/client-libraries"
rm -rf "$libraries"
mkdir -p "$libraries/go" "$libraries/java" "$libraries/dotnet"

python3 -m pip install --quiet --target "$libraries/python" 'redis==8.*'
export PYTHONPATH="$libraries/python"

npm install --silent --no-audit --no-fund --prefix "$libraries/node" ioredis@6.2
export NODE_PATH="$libraries/node/node_modules"

(cd "$libraries/go" && go mod init examples && go get github.com/redis/go-redis/v9@v9.22)
export GO_REDIS_PROJECT="$libraries/go"

cat >"$libraries/java/pom.xml" <<'POM'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>firn</groupId>
  <artifactId>examples</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>redis.clients</groupId><artifactId>jedis</artifactId><version>7.5.0</version>
    </dependency>
    <dependency>
      <groupId>io.lettuce</groupId><artifactId>lettuce-core</artifactId><version>6.8.0.RELEASE</version>
    </dependency>
  </dependencies>
</project>
POM
mvn --quiet --batch-mode --file "$libraries/java/pom.xml" dependency:copy-dependencies
export CLASSPATH="$libraries/java/target/dependency/*"

(
  cd "$libraries/dotnet"
  dotnet new classlib --name Libraries --output .
  dotnet add package StackExchange.Redis --version '3.1.*'
  dotnet publish --output published
)
export STACKEXCHANGE_REDIS_DIR="$libraries/dotnet/published"

cargo xtask client-examples "$@"
