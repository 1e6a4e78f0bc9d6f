"""Installs the Redis frameworks that the programs in frameworks/ use."""

import sys
from pathlib import Path

from support import install

DIRECTORY = Path(__file__).with_name("frameworks")
IOREDIS = "ioredis@6.1.0"


def socket_io_modules():
    packages = "socket.io@4.8.4", "socket.io-client@4.8.4", "@socket.io/redis-adapter@8.3.0", IOREDIS
    return install.once("redis-clients/socket.io-4.8.4", lambda it: install.npm(it, *packages))


def framework_program(framework, role):
    """Returns the command that runs frameworks/ROLE_FRAMEWORK.*."""
    if framework == "redisson":
        jars = install.once("redis-clients/redisson-4.8.0", lambda it: install.maven(it, "org.redisson:redisson:4.8.0"))
        return install.java_program(jars, DIRECTORY / "WithRedisson.java")
    [source] = DIRECTORY.glob(f"{role}_{framework}.*")
    match framework:
        case "bullmq":
            modules = install.once("redis-clients/bullmq-6.7.6", lambda it: install.npm(it, "bullmq@6.7.6", IOREDIS))
            return install.node_program(modules, source)
        case "socketio":
            return install.node_program(socket_io_modules(), source)
        case "sidekiq":
            install.programs("sidekiq")
            install.run("ruby", "-e", "gem 'sidekiq', '6.4.1'")
            return "ruby", source
        case "laravel" | "symfony":
            package = "php-laravel-framework" if framework == "laravel" else "php-symfony-cache"
            install.debian(["php-cli", "php-redis", package])
            return "php", "-d", "zend.assertions=1", source
    return sys.executable, source
