#!/usr/bin/env bash
# Installs the external programs that tests use (tests/support/tools.py). Needs root on Debian or Ubuntu, and
# micromamba for Helm and SeaweedFS, unless all are present. Exits with status 1 if any of them is still missing.
set -uo pipefail

PROGRAMS=(systemd-analyze chromium chromedriver zsh fish curl jq openssl watch ip nft dbus-daemon)
PACKAGES=(systemd chromium chromium-driver zsh fish curl jq openssl procps iproute2 nftables dbus)
TIMEOUT_S=300

missing() {
  local program
  for program in "${PROGRAMS[@]}"; do
    command -v "$program" >/dev/null || echo "$program"
  done
}

# Debian has no packages of Helm and SeaweedFS. In conda-forge's, each is a single static program.
install_static() (
  prefix=$(mktemp -d) && trap 'rm -rf "$prefix"' EXIT &&
    timeout "$TIMEOUT_S" micromamba create -q -y -p "$prefix/env" -c conda-forge "$1" >/dev/null &&
    install "$prefix/env/bin/$2" /usr/local/bin/
)

for entry in 'kubernetes-helm>=3.18:helm' 'seaweedfs>=4.18:weed'; do
  program=${entry#*:}
  command -v "$program" >/dev/null && continue
  echo "[tools] installing: $program"
  command -v micromamba >/dev/null && install_static "${entry%:*}" "$program" ||
    { echo "[tools] missing: $program (install it, or run this as root with micromamba on the PATH)" >&2; exit 1; }
done

# Only the program is unpacked, because installing these packages would start a server.
unpack() (
  directory=$(mktemp -d) && trap 'rm -rf "$directory"' EXIT && cd "$directory" &&
    timeout "$TIMEOUT_S" apt-get -o Acquire::Retries=3 update -qq >/dev/null &&
    timeout "$TIMEOUT_S" apt-get -o Acquire::Retries=3 -o APT::Sandbox::User=root download -qq "$1" &&
    dpkg -x "$1"_*.deb . && install "$2" /usr/local/bin/
)

for entry in nginx:usr/sbin/nginx prometheus:usr/bin/promtool; do
  program=${entry##*/}
  command -v "$program" >/dev/null && continue
  echo "[tools] installing: $program"
  [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null && unpack "${entry%:*}" "${entry#*:}" ||
    { echo "[tools] missing: $program (install it, or run this as root on Debian or Ubuntu)" >&2; exit 1; }
done

# It pins libraries that vLLM needs in other versions, so it has an environment of its own.
install_litellm() {
  local prefix=/usr/local/lib/litellm
  .venv/bin/python -m venv --clear "$prefix" &&
    timeout "$TIMEOUT_S" "$prefix/bin/pip" install -q --no-compile --only-binary :all: 'litellm[proxy]==1.108.36' &&
    ln -sf "$prefix/bin/litellm" /usr/local/bin/
}

if ! command -v litellm >/dev/null; then
  echo "[tools] installing: litellm"
  [ "$(id -u)" -eq 0 ] && install_litellm ||
    { echo "[tools] missing: litellm (install it, or run this as root after make setup)" >&2; exit 1; }
fi

[ -n "$(missing)" ] || exit 0
if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null; then
  echo "[tools] missing: $(missing | tr '\n' ' ')(Debian and Ubuntu, as root: apt-get install ${PACKAGES[*]})" >&2
  exit 1
fi
echo "[tools] installing: $(missing | tr '\n' ' ')"
export DEBIAN_FRONTEND=noninteractive
timeout "$TIMEOUT_S" apt-get -o Acquire::Retries=3 update -qq >/dev/null
timeout "$TIMEOUT_S" apt-get -o Acquire::Retries=3 install -y -qq --no-install-recommends "${PACKAGES[@]}" >/dev/null ||
  { echo "[tools] apt-get failed or timed out after $TIMEOUT_S s" >&2; exit 1; }
[ -z "$(missing)" ] || { echo "[tools] still missing: $(missing | tr '\n' ' ')" >&2; exit 1; }
