# A Ray cluster, the dashboard and a PostgreSQL database. All ports are bound to this machine only.
# Start it with deploy/up, which writes the secrets to .env. See docs/how-to/clusters.md.

# No service needs root privileges. Each writes only to its volumes and to a tmpfs.
x-hardened: &hardened
  init: true
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  read_only: true
  networks: [inside]

x-fedsim: &fedsim
  <<: *hardened
  image: fedsim:${VARIANT:-cpu}
  pull_policy: never # built by ray-head; Docker Hub has no such image

x-ray: &ray
  <<: *fedsim
  shm_size: ${SHM_SIZE:-4gb}
  # Ray needs many open files. With `ulimits`, no container would start where the engine's hard limit is lower.
  entrypoint: [sh, -c, 'ulimit -Sn 65536 2> /dev/null || ulimit -Sn "$$(ulimit -Hn)"; exec "$$@"', sh]
  tmpfs: ["/tmp:mode=1777,size=4g"]
  mem_limit: ${RAY_MEMORY:-16gb}
  # 0 means no limit. Docker rejects a limit above the number of cores, so no default is above 1.
  cpus: ${RAY_CPUS:-0}
  pids_limit: 8192
  volumes:
    - runs:/home/fedsim/runs
    - cache:/home/fedsim/.cache # datasets and model weights
    - ./scenarios:/home/fedsim/scenarios:ro
  environment: &ray-environment
    # Detect a lost machine within ten seconds. Ray's defaults take up to a minute.
    RAY_health_check_initial_delay_ms: "1000"
    RAY_health_check_period_ms: "1000"
    RAY_health_check_timeout_ms: "3000"
    RAY_health_check_failure_threshold: "4"
    RAY_AUTH_MODE: token
    RAY_AUTH_TOKEN: ${RAY_AUTH_TOKEN:?set RAY_AUTH_TOKEN in .env}
    FEDSIM_STORE: postgresql+psycopg://fedsim@postgres/fedsim
    PGPASSWORD: ${POSTGRES_PASSWORD:?set POSTGRES_PASSWORD in .env}

services:
  ray-head:
    <<: *ray
    # Only this service builds the image. Compose builds in parallel, and two exports of one tag collide.
    build:
      context: .
      args:
        VARIANT: ${VARIANT:-cpu}
        EXTRAS: ${EXTRAS:-postgres,tensorboard}
    # The head trains no clients. Ray's dashboard is off because it would take a gigabyte and a port.
    command:
      - ray
      - start
      - --head
      - --port=6379
      - --node-manager-port=6380
      - --num-cpus=0
      - --include-dashboard=false
      - --object-store-memory=${OBJECT_STORE_BYTES:-3000000000}
      - --disable-usage-stats
      - --block
    # A run uses only the workers that have joined when it starts. Ray writes this file once its node has joined.
    healthcheck: &ray-healthcheck
      test: ["CMD", "bash", "-c", "test -e /tmp/ray/ray_current_cluster && : < /dev/tcp/$$HOSTNAME/6380"]
      interval: 5s
      timeout: 5s
      retries: 12
      start_period: 120s

  ray-worker: &worker
    <<: *ray
    command:
      - ray
      - start
      - --address=ray-head:6379
      - --node-manager-port=6380
      - --object-store-memory=${OBJECT_STORE_BYTES:-3000000000}
      - --disable-usage-stats
      - --block
    healthcheck: *ray-healthcheck
    depends_on:
      ray-head:
        condition: service_healthy

  # `docker compose --profile gpu up` adds a worker with one GPU. It always uses the CUDA image, whatever VARIANT is.
  ray-worker-gpu:
    <<: *worker
    profiles: [gpu]
    image: fedsim:gpu-worker # not fedsim:cuda, which ray-head builds if VARIANT is cuda
    build:
      context: .
      args:
        VARIANT: cuda
        EXTRAS: ${EXTRAS:-postgres,tensorboard}
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              device_ids: ["${GPU_ID:-0}"]
              capabilities: [gpu]

  metrics:
    <<: *fedsim
    tmpfs: ["/tmp:mode=1777,size=256m"]
    mem_limit: 2gb
    cpus: 1
    pids_limit: 256
    command: [fedsim, serve, --store, "postgresql+psycopg://fedsim@postgres/fedsim", --host, 0.0.0.0, --port, "8080"]
    environment:
      FEDSIM_TOKEN: ${FEDSIM_TOKEN:?set FEDSIM_TOKEN in .env}
      PGPASSWORD: ${POSTGRES_PASSWORD:?set POSTGRES_PASSWORD in .env}
    ports: ["127.0.0.1:8080:8080"]
    healthcheck:
      test: ["CMD", "python", "-c", "from urllib.request import urlopen; urlopen('http://127.0.0.1:8080/healthz')"]
      interval: 15s
      timeout: 10s
      retries: 4
      start_period: 120s
    depends_on:
      postgres:
        condition: service_healthy

  postgres:
    <<: *hardened
    image: postgres:16.4-bookworm
    user: postgres # a new volume belongs to this user, so the entry point does not need root
    shm_size: 256mb
    tmpfs: ["/tmp:mode=1777,size=64m", "/var/run/postgresql:mode=1777,size=1m"]
    mem_limit: 4gb
    cpus: 1
    pids_limit: 512
    environment:
      # The superuser is used only for initialization. fedsim connects with its own role.
      POSTGRES_USER: postgres
      POSTGRES_DB: fedsim
      POSTGRES_PASSWORD: ${POSTGRES_ADMIN_PASSWORD:?set POSTGRES_ADMIN_PASSWORD in .env}
      FEDSIM_PASSWORD: ${POSTGRES_PASSWORD:?set POSTGRES_PASSWORD in .env}
    volumes:
      - database:/var/lib/postgresql/data
      - ./deploy/postgres-role.sh:/docker-entrypoint-initdb.d/role.sh:ro
    healthcheck:
      # While the volume is initialized, a temporary server answers on the socket, but not over TCP.
      test: ["CMD", "pg_isready", "--host=127.0.0.1", "--username=fedsim", "--dbname=fedsim"]
      interval: 5s
      timeout: 5s
      retries: 12
      start_period: 120s

  # `docker compose --profile prometheus up` adds Prometheus.
  prometheus:
    <<: *hardened
    image: prom/prometheus:v2.53.2
    profiles: [prometheus]
    tmpfs: ["/tmp:mode=1777,size=16m"]
    mem_limit: 1gb
    cpus: 1
    pids_limit: 256
    entrypoint: [sh, -c, 'umask 077; printf %s "$$FEDSIM_TOKEN" > /tmp/token; exec prometheus "$$@"', prometheus]
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --web.listen-address=0.0.0.0:9090
    environment:
      FEDSIM_TOKEN: ${FEDSIM_TOKEN:?set FEDSIM_TOKEN in .env}
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./deploy/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - prometheus:/prometheus
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:9090/-/healthy"]
      interval: 15s
      timeout: 10s
      retries: 4
    depends_on:
      metrics:
        condition: service_healthy

networks:
  inside: {}

volumes:
  runs: {}
  cache: {}
  database: {}
  prometheus: {}
