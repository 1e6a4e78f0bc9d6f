"""Installs the SQL drivers and migration tools, and builds the program of each language."""

import shutil
import sys
from pathlib import Path

from support import install

HERE = Path(__file__).parent
NODE_PACKAGES = """
postgres@4.4.0 pg@8.23.1 prisma@6.19.3 @prisma/client@6.19.3 @prisma/adapter-pg@6.19.3 knex@3.3.0 drizzle-orm@0.45.4
""".split()
GO_PACKAGES = ["github.com/jackc/pgx/v5/stdlib@v5.13.0", "github.com/pressly/goose/v3@v3.30.2", install.GO_REDIS]
JARS = """
org.postgresql:postgresql:42.7.15 org.hibernate.orm:hibernate-core:7.4.6.Final org.mybatis:mybatis:3.6.0
org.flywaydb:flyway-database-postgresql:13.13.0 org.liquibase:liquibase-core:4.33.0 redis.clients:jedis:8.0.2
io.lettuce:lettuce-core:7.9.0.RELEASE
""".split()


def client_program(client):
    """Returns the command of the program in this client's language."""
    match client:
        case "postgres.js" | "pg" | "prisma" | "knex" | "drizzle":
            modules = install.once("sql-drivers/node", download_node_packages, NODE_PACKAGES)
            return install.node_program(modules, HERE / "with_node.js")
        case "pgx" | "pgx-exec" | "pgx-simple" | "goose" | "go-redis":
            module = install.once("sql-drivers/go", lambda it: install.go_get(it, *GO_PACKAGES), GO_PACKAGES)
            return install.go_program(module, HERE / "with_go.go")
        case "jdbc" | "hibernate" | "mybatis" | "flyway" | "liquibase" | "jedis" | "lettuce":
            jars = install.once("sql-drivers/java", lambda it: install.maven(it, *JARS), JARS)
            return install.java_program(jars, HERE / "WithJava.java")
    return sys.executable, HERE / "with_python.py"


def download_node_packages(directory):
    # This Prisma client needs none of the native engines, which Prisma would download from its own site.
    install.npm(directory, "--ignore-scripts", *NODE_PACKAGES)
    shutil.copy(HERE / "schema.prisma", directory)
    env = {"CHECKPOINT_DISABLE": "1", "PRISMA_SCHEMA_ENGINE_BINARY": "/bin/false"}
    install.run(directory / "node_modules/.bin/prisma", "generate", cwd=directory, **env)
