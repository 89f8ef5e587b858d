#!/bin/sh
# The PostgreSQL image runs this once, on an empty volume. It creates the role fedsim, which owns only its database.
set -eu
psql --set=ON_ERROR_STOP=1 --username="$POSTGRES_USER" --dbname="$POSTGRES_DB" <<'SQL'
\getenv password FEDSIM_PASSWORD
CREATE ROLE fedsim LOGIN NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION NOBYPASSRLS PASSWORD :'password';
ALTER DATABASE fedsim OWNER TO fedsim;
ALTER SCHEMA public OWNER TO fedsim;
REVOKE ALL ON DATABASE fedsim FROM PUBLIC;
SQL
