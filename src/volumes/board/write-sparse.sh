#!/bin/bash
# Writes the output of a command to a file below /target with all its holes, and gives that file its names.
#
#   write-sparse.sh OWNER MODE TIME COUNT PATH... COMMAND...
set -euo pipefail
owner=$1 mode=$2 modified=$3 count=$4
paths=("${@:5:count}")
shift $((4 + count))

partial=/target/partial
"$@" | dd of=$partial bs=4096 iflag=fullblock conv=sparse status=none
chown -- "$owner" $partial
chmod -- "$mode" $partial
touch -d "$modified" $partial
for path in "${paths[@]}"; do
    mkdir -p "/target${path%/*}"
    ln -fT $partial "/target$path"
done
rm $partial
