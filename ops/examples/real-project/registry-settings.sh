#!/bin/sh
# Copies this machine's Cargo registry settings into the directory $1: Cargo's config.toml,
# and an `env` file that a shell can source. Tokens and credentials are left out of both.
set -eu
mkdir -p "$1"
home=${CARGO_HOME:-$HOME/.cargo}
for name in config config.toml; do
    if [ -f "$home/$name" ]; then sed -E '/(token|secret-key)"? *=/d' "$home/$name" > "$1/config.toml"; fi
done
names='CARGO_(REGISTRIES|REGISTRY|HTTP|NET|SOURCE)_[A-Z0-9_]*|(HTTPS?|ALL|NO)_PROXY|(https?|all|no)_proxy|SSL_CERT_(FILE|DIR)'
env | grep -E "^($names)=" | grep -v -E '^[A-Z_]*(TOKEN|CREDENTIAL)' | LC_ALL=C sort |
    sed -e "s/'/'\\\\''/g" -e "s/^\([^=]*\)=\(.*\)\$/export \1='\2'/" > "$1/env"
