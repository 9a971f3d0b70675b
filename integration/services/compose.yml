# The test servers for machines with a Docker engine. start.sh chooses free ports and runs:
#
#   docker compose -f integration/services/compose.yml up -d --wait
services:
  postgres: &postgres-server
    image: postgres:15
    # A test makes it report errors in German.
    command:
      - sh
      - -c
      - >-
        localedef -i de_DE -f UTF-8 de_DE.UTF-8 &&
        exec docker-entrypoint.sh postgres -c max_connections=300 -c wal_level=minimal -c max_wal_senders=0
    environment: &postgres
      POSTGRES_USER: idempotency
      POSTGRES_PASSWORD: idempotency
    ports: ["127.0.0.1:${postgres_port:-25432}:5432"]
    healthcheck: &postgres-health
      # Over TCP: while the image prepares its data, a temporary server answers on the socket.
      test: ["CMD", "pg_isready", "-h", "127.0.0.1"]
      interval: 1s
      retries: 90

  postgres18: # the newest version
    image: postgres:18
    command: ["postgres", "-c", "max_connections=300", "-c", "wal_level=minimal", "-c", "max_wal_senders=0"]
    environment: *postgres
    ports: ["127.0.0.1:${postgres18_port:-25433}:5432"]
    healthcheck: *postgres-health

  postgres13: # the oldest version that the library supports
    <<: *postgres-server
    image: postgres:13
    profiles: [optional]
    ports: ["127.0.0.1:${postgres13_port:-25434}:5432"]

  mariadb:
    image: mariadb:10.11
    # Tests create databases, which the image does not allow the user by itself.
    command:
      - sh
      - -c
      - >-
        echo "grant all on *.* to idempotency@'%' with grant option" >/docker-entrypoint-initdb.d/grant.sql &&
        exec docker-entrypoint.sh mariadbd --log-bin=binlog --sync-binlog=1 --max-connections=300
    environment:
      MARIADB_RANDOM_ROOT_PASSWORD: "1"
      MARIADB_USER: idempotency
      MARIADB_PASSWORD: idempotency
      MARIADB_DATABASE: idempotency
    ports: ["127.0.0.1:${mariadb_port:-23306}:3306"]
    healthcheck:
      test: ["CMD", "healthcheck.sh", "--connect", "--innodb_initialized"]
      interval: 1s
      retries: 90

  mysql: &mysql-server
    image: mysql:9
    profiles: [optional] # A server with a profile runs only if it is named.
    command:
      - sh
      - -c
      - >-
        echo "grant all on *.* to idempotency@'%' with grant option;" >/docker-entrypoint-initdb.d/grant.sql &&
        exec docker-entrypoint.sh mysqld --max-connections=300
    environment:
      MYSQL_RANDOM_ROOT_PASSWORD: "1"
      MYSQL_USER: idempotency
      MYSQL_PASSWORD: idempotency
      MYSQL_DATABASE: idempotency
    ports: ["127.0.0.1:${mysql_port:-23307}:3306"]
    healthcheck: # over TCP: while the image prepares its data, a temporary server answers on the socket
      test: ["CMD", "mysqladmin", "ping", "--host=127.0.0.1", "--silent"]
      interval: 1s
      retries: 90

  mysql84:
    <<: *mysql-server
    image: mysql:8.4
    ports: ["127.0.0.1:${mysql84_port:-23308}:3306"]

  mysql80:
    <<: *mysql-server
    image: mysql:8.0
    ports: ["127.0.0.1:${mysql80_port:-23309}:3306"]

  rabbitmq: &rabbitmq-server
    image: rabbitmq:4.3
    user: rabbitmq # As root, an early health check writes a cookie that the server cannot read.
    ports: ["127.0.0.1:${rabbitmq_port:-26672}:5672"]
    healthcheck:
      test: ["CMD", "rabbitmq-diagnostics", "-q", "check_port_connectivity"]
      interval: 2s
      timeout: 10s
      retries: 45

  rabbitmq42:
    <<: *rabbitmq-server
    image: rabbitmq:4.2
    profiles: [optional]
    ports: ["127.0.0.1:${rabbitmq42_port:-26673}:5672"]

  rabbitmq313:
    <<: *rabbitmq-server
    image: rabbitmq:3.13
    profiles: [optional]
    ports: ["127.0.0.1:${rabbitmq313_port:-26674}:5672"]

  kafka: &kafka
    image: apache/kafka:4.1.0
    environment:
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_NODE_ID: "1"
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      # Tests connect to CLIENT, which advertises the port outside the container.
      KAFKA_LISTENERS: INTERNAL://:9092,CLIENT://:19092,LOGIN://:19093,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://localhost:9092,CLIENT://127.0.0.1:${kafka_port:-29092},LOGIN://127.0.0.2:${kafka_login_port:-29094}
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_INTER_BROKER_LISTENER_NAME: INTERNAL
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INTERNAL:PLAINTEXT,CLIENT:PLAINTEXT,LOGIN:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_LISTENER_NAME_LOGIN_SASL_ENABLED_MECHANISMS: PLAIN
      KAFKA_LISTENER_NAME_LOGIN_PLAIN_SASL_JAAS_CONFIG: >-
        org.apache.kafka.common.security.plain.PlainLoginModule required user_idempotency="idempotency";
      KAFKA_NUM_PARTITIONS: "12"
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_OFFSETS_TOPIC_NUM_PARTITIONS: "4"
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: "1"
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: "0"
      KAFKA_GROUP_MIN_SESSION_TIMEOUT_MS: "1000"
      KAFKA_HEAP_OPTS: -Xmx512m
    ports: ["127.0.0.1:${kafka_port:-29092}:19092", "127.0.0.2:${kafka_login_port:-29094}:19093"]
    healthcheck:
      test: ["CMD", "/opt/kafka/bin/kafka-broker-api-versions.sh", "--bootstrap-server", "localhost:9092"]
      interval: 3s
      timeout: 15s
      retries: 30

  kafka1: &kafka-node
    <<: *kafka
    profiles: [optional]
    environment: &kafka-cluster
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka1:9093,2@kafka2:9093,3@kafka3:9093
      KAFKA_LISTENERS: INTERNAL://:9092,CLIENT://:19092,CONTROLLER://:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_INTER_BROKER_LISTENER_NAME: INTERNAL
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INTERNAL:PLAINTEXT,CLIENT:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_NUM_PARTITIONS: "6"
      KAFKA_DEFAULT_REPLICATION_FACTOR: "3"
      KAFKA_MIN_INSYNC_REPLICAS: "2"
      KAFKA_GROUP_MIN_SESSION_TIMEOUT_MS: "1000"
      KAFKA_HEAP_OPTS: -Xmx512m
      KAFKA_NODE_ID: "1"
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://kafka1:9092,CLIENT://127.0.0.1:${kafka1_port:-29191}
    ports: ["127.0.0.1:${kafka1_port:-29191}:19092"]

  kafka2:
    <<: *kafka-node
    environment:
      <<: *kafka-cluster
      KAFKA_NODE_ID: "2"
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://kafka2:9092,CLIENT://127.0.0.1:${kafka2_port:-29192}
    ports: ["127.0.0.1:${kafka2_port:-29192}:19092"]

  kafka3:
    <<: *kafka-node
    environment:
      <<: *kafka-cluster
      KAFKA_NODE_ID: "3"
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://kafka3:9092,CLIENT://127.0.0.1:${kafka3_port:-29193}
    ports: ["127.0.0.1:${kafka3_port:-29193}:19092"]

  nats:
    image: nats:2-alpine
    command: ["-js", "-sd", "/data", "-m", "8222"]
    ports: ["127.0.0.1:${nats_port:-24222}:4222"]
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "-", "http://127.0.0.1:8222/healthz"]
      interval: 1s
      retries: 60

  redis:
    image: redis:8
    command: ["redis-server", "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    ports: ["127.0.0.1:${redis_port:-26379}:6379"]
    healthcheck:
      test: ["CMD-SHELL", "redis-cli ping | grep PONG"]
      interval: 1s
      retries: 60
