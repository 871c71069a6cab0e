# shellcheck shell=sh
# The common start of both demos: builds the server, and sets $BINARY to it.
SAY=demo
. packaging/common.sh

# The servers need no privileges, and the user's next demo must be able to replace their data.
if is_under_sudo; then
    give_to_builder demo
    as_builder "$0"
    exit
fi

# The first build takes some minutes, and later ones take seconds.
make_target_directory
limit_compilers
if [ -n "${RELEASE:-}" ]; then
    as_builder cargo build --release --bin k3s-server
    profile=release
else
    # With --examples, cargo gives every package the features of the tests, so `cargo test` reuses this build.
    as_builder cargo build --bins --examples
    profile=debug
    echo "note: this build is not optimised; to measure anything, add RELEASE=1"
fi
# shellcheck disable=SC2034 # the demos use it
BINARY=$PWD/target/$profile/k3s-server

# This machine may run K3s, its network may have a real pi-1.local, and this shell may have that cluster's token.
for variable in $(env | sed -n 's/^\(K3S_[A-Z0-9_]*\)=.*/\1/p'); do
    [ "$variable" = K3S_SERVER_LOG ] || unset "$variable"
done
export K3S_SERVER_ISOLATED=1 RES_OPTIONS=attempts:0
