# shellcheck shell=bash
# Locates and installs the programs that the tests need. Sourced by scripts/test, scripts/search and .ci/run.
#
# Invariant: a program that is already installed, or whose ATOLL_TEST_* variable names another location, is left alone.

environment=${CARGO_TARGET_DIR:-target}/test-env
# When started by root, the servers run as another user, who cannot access root's home directory.
if [[ $(id -u) == 0 ]]; then conda=/var/cache/atoll-test; else conda=$(realpath -m "$environment"); fi
mysql=${ATOLL_TEST_MYSQL:-$conda/mysql/bin}
export ATOLL_TEST_WEED=${ATOLL_TEST_WEED:-$conda/seaweedfs/bin/weed}
export ATOLL_TEST_PROMETHEUS=${ATOLL_TEST_PROMETHEUS:-$conda/prometheus/bin/prometheus}
export ATOLL_TEST_HELM=${ATOLL_TEST_HELM:-$conda/helm/bin}
export ATOLL_TEST_KUBERNETES=${ATOLL_TEST_KUBERNETES:-$conda/kubernetes/bin}
export ATOLL_TEST_POSTGRES18=${ATOLL_TEST_POSTGRES18:-$conda/postgres18/bin}
export ATOLL_TEST_MYSQL9=${ATOLL_TEST_MYSQL9:-$conda/mysql9/bin}
export ATOLL_TEST_MINIO=${ATOLL_TEST_MINIO:-$conda/minio/bin}
export ATOLL_TEST_OPENSEARCH=${ATOLL_TEST_OPENSEARCH:-$conda/opensearch/bin}
# The package of Node.js brings other programs, such as openssl, which must stay off the PATH.
node_links=$conda/nodejs/links

# Succeeds if all the programs exist.
has() { type -P "$@" >/dev/null; }

has_node_js() { has node npm && node --eval 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)'; }

# This also applies to runs that install nothing.
has_node_js || PATH=$node_links:$PATH

as_root() {
    if [[ $(id -u) == 0 ]]; then "$@"; else sudo "$@"; fi
}

# Creates and prints a directory for the tests' data. On a disk, they would spend much of their time syncing and
# deleting files.
make_scratch() {
    local parent=${TMPDIR:-/tmp} options free_bytes directory
    read -r options free_bytes < <(findmnt --noheadings --bytes --output OPTIONS,AVAIL /dev/shm) || true
    if [[ -z ${TMPDIR:-} && $options != *noexec* ]] && ((free_bytes > 6 << 30)); then
        parent=/dev/shm
    fi
    # Some servers run as another user.
    directory=$(mktemp -d "$parent/atoll.XXXX") && chmod 1777 "$directory" && echo "$directory"
}

apt_updated=no
apt_install() {
    if [[ $apt_updated == no ]]; then
        as_root apt-get update -qq
        apt_updated=yes
    fi
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
}

# By default, the PostgreSQL package creates and starts a server. The tests start their own.
install_postgresql() {
    if [[ ! -e /etc/postgresql-common/createcluster.conf ]]; then
        as_root mkdir -p /etc/postgresql-common
        echo 'create_main_cluster = false' | as_root tee /etc/postgresql-common/createcluster.conf >/dev/null
    fi
    apt_install postgresql-15 postgresql-client-15 || apt_install postgresql postgresql-client
}

# The package would start a service, so its unit is masked first. The tests start their own HAProxy.
install_haproxy() {
    as_root mkdir -p /etc/systemd/system
    [[ -e /etc/systemd/system/haproxy.service ]] || as_root ln -s /dev/null /etc/systemd/system/haproxy.service
    apt_install haproxy
}

# Without a configuration, the package starts no service. The tests start their own OpenLDAP.
install_openldap() {
    echo 'slapd slapd/no_configuration boolean true' | as_root debconf-set-selections
    apt_install slapd ldap-utils
}

# Installs conda packages into their own prefix, unless another location is configured for the programs.
conda_install() {
    local programs=$1 directory=$conda/$2
    shift 2
    if [[ $programs != "$directory/bin" || -e $directory/complete ]] || ! has micromamba; then
        return
    fi
    rm -rf "$directory"
    mkdir -p "$conda"
    if micromamba create --yes --quiet --prefix "$directory" --channel conda-forge "$@" >/dev/null; then
        touch "$directory/complete"
    else
        rm -rf "$directory"
    fi
}

install_postgres18() {
    conda_install "$ATOLL_TEST_POSTGRES18" postgres18 postgresql=18 pgvector
}

# Debian's Node.js is too old.
install_node_js() {
    conda_install "$conda/nodejs/bin" nodejs nodejs=26
    if [[ -e $conda/nodejs/complete ]]; then
        mkdir -p "$node_links"
        ln -sf ../bin/{node,npm,npx} "$node_links"
        # Bash remembers where it found the old version.
        hash -r
    fi
    if ! has_node_js; then
        echo "The tests need Node.js 26 or later, with npm: install it, or install micromamba." >&2
        return 1
    fi
}

install_dependencies() {
    if ! compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null && ! has initdb; then
        install_postgresql
    fi
    has psql pgbench || install_postgresql
    # The original of the output plugin, with which Atoll's is compared.
    if [[ -e /usr/lib/postgresql/15/bin/initdb && ! -e /usr/lib/postgresql/15/lib/wal2json.so ]]; then
        apt_install postgresql-15-wal2json
    fi
    # Install only the server binaries, without a service.
    has /usr/sbin/mariadbd mariadb-install-db || apt_install mariadb-server-core mariadb-client-core
    # Install only the binary, because the package would start a service.
    [[ -x /usr/sbin/pgbouncer ]] || apt_install pgbouncer
    has_node_js || install_node_js
    [[ -e /usr/share/java/postgresql.jar && -e /usr/share/java/scram-client.jar ]] || apt_install libpostgresql-jdbc-java libscram-java
    has redis-server || apt_install redis-server
    has chromium || has chromium-browser || apt_install chromium fonts-dejavu-core
    has ip || apt_install iproute2
    has javac || apt_install default-jdk-headless
    # For tests with clock skew.
    has faketime || apt_install faketime

    conda_install "$mysql" mysql mysql-server=8.4 mysql-client=8.4
    conda_install "$(dirname "$ATOLL_TEST_WEED")" seaweedfs seaweedfs=4
    conda_install "$(dirname "$ATOLL_TEST_PROMETHEUS")" prometheus prometheus=2
    conda_install "$ATOLL_TEST_HELM" helm kubernetes-helm=4
    has curl || apt_install curl
    has openssl || apt_install openssl
    [[ -x /usr/sbin/haproxy ]] || install_haproxy
    has /usr/sbin/slapd ldappasswd || install_openldap

    # The environment is recreated whenever the package list changes.
    wanted=$(cat tests/clients/requirements.txt tests/clients/package.json | sha256sum | cut -d' ' -f1)
    if [[ $(cat "$environment/installed" 2>/dev/null || true) != "$wanted" ]]; then
        rm -rf "$environment/venv" "$environment/node"
        mkdir -p "$environment/node"
        python3 -m venv "$environment/venv" 2>/dev/null ||
            { apt_install python3-venv && python3 -m venv --clear "$environment/venv"; }
        "$environment/venv/bin/pip" install --quiet --disable-pip-version-check -r tests/clients/requirements.txt
        cp tests/clients/package.json "$environment/node/"
        npm install --prefix "$environment/node" --silent --no-audit --no-fund
        echo "$wanted" >"$environment/installed"
    fi
    echo "psql:   $(psql --version)"
    echo "python: $("$environment/venv/bin/python" --version), $("$environment/venv/bin/pip" list --format freeze 2>/dev/null |
        grep -iE '^(psycopg|sqlalchemy|asyncpg)=' | paste -sd' ')"
    echo "node:   $(node --version)"
}

install_long_tier_dependencies() {
    has sysbench || apt_install sysbench
    if [[ -e /usr/lib/postgresql/15/bin/initdb && ! -e /usr/share/postgresql/15/extension/pgtap.control ]]; then
        apt_install postgresql-15-partman postgresql-15-pgtap
    fi
    install_postgres18
    conda_install "$ATOLL_TEST_MYSQL9" mysql9 mysql-server=9 mysql-client=9
    conda_install "$ATOLL_TEST_MINIO" minio minio-server
    conda_install "$ATOLL_TEST_OPENSEARCH" opensearch opensearch=3
    conda_install "$ATOLL_TEST_KUBERNETES" kubernetes kubernetes-server=1.34 kubernetes-client=1.34 etcd
}
