# One image for every role: Ray head, Ray worker, driver and dashboard.
#   docker build -t fedsim:cpu .
#   docker build -t fedsim:cuda --build-arg VARIANT=cuda .
# Everything is pinned: Ray requires the same Python patch version on every machine, and bitwise identical results
# require the same packages.
FROM python:3.11.7-slim-bookworm AS base

# The dependencies get a layer of their own, which a change of fedsim's code or version leaves in the cache.
FROM base AS dependencies
# The optional dependencies to install, as named in pyproject.toml.
ARG EXTRAS=postgres,tensorboard
COPY pyproject.toml ./
RUN python -c "import tomllib; project = tomllib.load(open('pyproject.toml', 'rb'))['project']; \
extras = [project['optional-dependencies'][name.strip()] for name in '$EXTRAS'.split(',') if name]; \
print(*(line for line in sum(extras, project['dependencies']) if not line.startswith(project['name'])), sep='\n')" \
    > /requirements.txt

FROM base

# cpu: PyTorch without CUDA (200 MB). cuda: PyPI's build, which includes the CUDA libraries and needs only the driver.
ARG VARIANT=cpu
# The package index that has the CPU build of PyTorch. Set it to use a mirror.
ARG TORCH_CPU_INDEX=https://download.pytorch.org/whl/cpu

ENV PIP_NO_CACHE_DIR=1 \
    PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    OMP_NUM_THREADS=1 \
    MPLCONFIGDIR=/tmp/matplotlib \
    RAY_JOB_STOP_WAIT_TIME_S=60 \
    RAY_USAGE_STATS_ENABLED=0 \
    RAY_USAGE_STATS_REPORT_URL="" \
    FLWR_TELEMETRY_ENABLED=0 \
    FLWR_DISABLE_UPDATE_CHECK=1

WORKDIR /opt/fedsim
COPY deploy/constraints.txt deploy/constraints.txt
# --no-deps: PyTorch's index need not have the pinned versions of other packages. They come from PyPI below.
RUN case "$VARIANT" in \
      cpu) pip install -c deploy/constraints.txt --no-deps --index-url "$TORCH_CPU_INDEX" torch ;; \
      cuda) pip install -c deploy/constraints.txt torch ;; \
      *) echo "VARIANT must be cpu or cuda, got $VARIANT" >&2; exit 1 ;; \
    esac
COPY --from=dependencies /requirements.txt ./
RUN pip install -c deploy/constraints.txt -r requirements.txt

ARG EXTRAS=postgres,tensorboard
COPY pyproject.toml setup.py README.md LICENSE ./
COPY fedsim fedsim
COPY strategies strategies
COPY clients clients
COPY scenarios scenarios
# The compiler is needed only for the native library. pip would succeed without that, so the next command checks.
RUN apt-get update -qq && apt-get install -qq -y --no-install-recommends gcc libc6-dev \
    && pip install -c deploy/constraints.txt ".[$EXTRAS]" \
    && python -P -m fedsim.clients.kernels.native.build --if-stale \
    && apt-get purge -qq -y --auto-remove gcc libc6-dev && rm -rf /var/lib/apt/lists/*

# A new volume takes the owner of the folder that it is mounted on. Datasets and model weights go to .cache.
RUN useradd --create-home --uid 10001 fedsim && install -d -o fedsim -g fedsim /home/fedsim/runs /home/fedsim/.cache
COPY --chown=fedsim scenarios /home/fedsim/scenarios
USER fedsim
# Without this file, `ray start` queries the metadata addresses of cloud providers.
RUN echo '{}' > /home/fedsim/ray_bootstrap_config.yaml
WORKDIR /home/fedsim
ENTRYPOINT []
CMD ["fedsim", "--help"]
