# One member for development and CI: no TLS, no users, and ports only on the machine's loopback address.
# Build or load the image first. Then run `docker compose up --wait` here, or copy the service into your own file.
#
# Other services connect to triune:2379 (etcd), triune:6379 (Redis) and triune:9092 (Kafka), and the host to 127.0.0.1.
# The console and the admin API on port 8379 accept only localhost or an IP address as the host name.

services:
  triune:
    image: triune:0.5.0
    # If you publish Kafka on another port of the host, add: --kafka-advertise 127.0.0.1:PORT
    command: dev --listen-host 0.0.0.0 --insecure
    ports: ["127.0.0.1:2379:2379", "127.0.0.1:6379:6379", "127.0.0.1:8379:8379", "127.0.0.1:9092:9092"]
    healthcheck:
      test: [CMD, triune, member, list]
      interval: 2s
    read_only: true
    volumes: ["triune:/data"]

volumes:
  triune:
