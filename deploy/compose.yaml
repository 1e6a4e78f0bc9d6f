# Three members on one machine, for development: no TLS, no users, and ports only on the machine's loopback address.
# Run `docker compose up` in this directory of the unpacked release archive.

x-member: &member
  build:
    context: ..
    dockerfile: deploy/Containerfile
  environment:
    TRIUNE_INITIAL_CLUSTER: m1=m1:2380,m2=m2:2380,m3=m3:2380
    TRIUNE_LISTEN_HOST: 0.0.0.0
    TRIUNE_INSECURE: "true"
  healthcheck:
    # It needs a quorum.
    test: [CMD, triune, member, list]
    interval: 5s
  read_only: true
  restart: on-failure
  stop_grace_period: 30s

# A member advertises its Kafka and admin ports, so those are the same inside and outside.
services:
  m1:
    <<: *member
    command: start --name m1 --advertise-host m1 --kafka-addr 0.0.0.0:9092
    ports: ["127.0.0.1:2379:2379", "127.0.0.1:6379:6379", "127.0.0.1:8379:8379", "127.0.0.1:9092:9092"]
    volumes: ["m1:/data"]
  m2:
    <<: *member
    command: start --name m2 --advertise-host m2 --kafka-addr 0.0.0.0:9093 --admin-addr 0.0.0.0:8479
    ports: ["127.0.0.1:2479:2379", "127.0.0.1:6380:6379", "127.0.0.1:8479:8479", "127.0.0.1:9093:9093"]
    volumes: ["m2:/data"]
  m3:
    <<: *member
    command: start --name m3 --advertise-host m3 --kafka-addr 0.0.0.0:9094 --admin-addr 0.0.0.0:8579
    ports: ["127.0.0.1:2579:2379", "127.0.0.1:6381:6379", "127.0.0.1:8579:8579", "127.0.0.1:9094:9094"]
    volumes: ["m3:/data"]

volumes:
  m1:
  m2:
  m3:
