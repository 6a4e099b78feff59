# What .ci/run and tools/release-check share. Source it in the repository's root.
# shellcheck shell=bash
# shellcheck source=tools/dev/lib/setup.sh
source tools/dev/lib/setup.sh
export CI=true  # makes errors of skips (run_tests) and of the compiler's warnings (AGON_WERROR)

# run_steps "STEP..." [STEP...]: calls the functions of the first list, or those named after it, and prints their times.
# A step ends at its first error. Later steps still run, so that one run reports every problem.
run_steps() {
  local all step start status failed=0 report=()
  read -ra all <<<"$1"
  shift
  for step; do
    [[ " ${all[*]} " == *" $step "* ]] || { echo "expected steps out of: ${all[*]}; got $step" >&2; return 2; }
  done
  [ $# -gt 0 ] || set -- "${all[@]}"
  has_toolchain || { tools/install-toolchain && hash -r; } || return
  install_packages ccache || return
  use_ccache
  for step; do
    printf '\n== %s\n' "$step"
    start=$SECONDS
    (set -e; "$step") </dev/null  # set -e would not hold in a condition
    status=$?
    [ $status -eq 0 ] || failed=1
    report+=("$(printf '%-16s %5d s  %s' "$step" $((SECONDS - start)) "$([ $status -eq 0 ] && echo ok || echo FAILED)")")
  done
  printf '\n== summary, %d s\n' "$SECONDS"
  printf '%s\n' "${report[@]}"
  return $failed
}

# test_sanitized ARGUMENT...: runs the tests that ctest's arguments select with the libraries of build-sanitize.
test_sanitized() {
  prepare_tests --preset sanitize "$@"
  cmake --preset sanitize "-D$(grep '^AGON_ARROW:' build/CMakeCache.txt)"
  cmake --build --preset sanitize
  [[ $(tools/dev/lib/sanitized env LD_TRACE_LOADED_OBJECTS=1 build/bin/agon) == */build-sanitize/lib/libagon.so* ]] ||
    { echo "expected build/bin/agon to load the libraries of build-sanitize" >&2; return 1; }
  run_tests tools/dev/lib/sanitized ctest --preset sanitize "$@"
}
