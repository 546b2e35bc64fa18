# Shared by .ci/run and .ci/all. Every stage runs; the script then prints their times, and fails if one has failed.
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
report="" status=0

# Usage: stage NAME COMMAND...
stage() {
    local name=$1 began=$SECONDS outcome=passed
    shift
    echo "== $name"
    "$@" || { outcome=FAILED status=1; }
    printf -v report '%s%5d s  %s  %s\n' "$report" $((SECONDS - began)) "$outcome" "$name"
}

finish() {
    printf '\n%s%5d s  in all\n' "$report" "$SECONDS"
    exit "$status"
}
