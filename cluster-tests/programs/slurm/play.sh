#!/bin/bash
# Usage: play.sh TRANSCRIPT
# Runs the commands of a transcript with the sbatch, squeue and others in PATH, and prints it with their answers.
#
#   == NAME     starts a case, which has an empty directory and an empty queue
#   $ COMMAND   a line of bash, which may call the functions below
#     TEXT      a line of its standard output
#   ! TEXT      a line of its standard error
#   ? STATUS    its exit status, unless that is 0
#
# All other lines are copied. Job numbers, which must be between 7000 and 7999, become JOB1, JOB2 and so on in the order
# in which a case prints them. Points in time become a pattern of the same width.
# shellcheck disable=SC2317 # The transcripts call these functions.
set -uo pipefail

scripts=$(dirname "$(realpath "$0")")/scripts
USER=$(id -un)
export USER
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Repeats a command until it succeeds. A timeout ends the transcript.
eventually() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        ((SECONDS < deadline)) || { echo "timed out: $*" >"$work/timeout"; return 1; }
        sleep 0.15
    done
}

prints() { [[ $("${@:2}" 2>&1) == "$1" ]]; }

# Submits a job, and sets $job to its number.
submit() { job=$(sbatch --parsable "$@"); }

# Waits until $job has a state, in the queue or in the accounts. Slurm updates the latter some seconds later, and may
# record a job's end before its owner.
listed() { eventually prints "$1" squeue -h -t all -j "$job" -o %T; }
accounted() { eventually prints "$1" accounted_state; }
accounted_state() { sacct -nXP -u "$USER" -j "$job" -o State | cut -d' ' -f1 | xargs; }

drain() { eventually prints '' squeue -h --me; }

# Gives $job the shortest possible time limit. That of scontrol is a minute, so homing's own verb saves time.
shorten_limit() {
    local program
    program=$(realpath "$(command -v scontrol)")
    case $program in
    *homing) "$program" update "$job" --time-limit 1s >/dev/null 2>&1 ;;
    *) scontrol update JobId="$job" TimeLimit=1 ;;
    esac
}

# Waits for all jobs, and prints the files that they have written.
results() {
    drain
    find . -type f ! -name '*.sh' ! -path './scratch.*' -printf '%P\n' | sort | xargs -r -d '\n' grep -H ''
    return 0
}

# Submits one of the scripts as a user would, and sets $job.
script() {
    local answer
    cp "$scripts/$1.sh" . && answer=$(sbatch "$1.sh") || return
    job=${answer##* }
    [[ -z $answer ]] || echo "$answer"
}

# Runs its last argument in a job that has the other arguments as options, and passes on its output and status.
inside() {
    submit -J inside -o "$work/job-output" -e "$work/job-errors" "${@:1:$#-1}" <<<$'#!/bin/bash\n'"${!#}" || return
    drain
    cat "$work/job-output"
    cat "$work/job-errors" >&2
    return "$(scontrol show job "$job" | sed -n 's/.* ExitCode=\([0-9]*\):.*/\1/p')"
}

# Prints the named settings of `scontrol show`.
settings() { grep -oE "(^| )($(tr ' ' '|' <<<"$*"))=[^ ]*" | tr -d ' ' | sort; }

answer() {
    local status=0
    eval "$1" >"$work/output" 2>"$work/errors" </dev/null 3<&- || status=$?
    [[ -s $work/output ]] && awk '{ print "  " $0 }' "$work/output"
    [[ -s $work/errors ]] && awk '{ print "! " $0 }' "$work/errors"
    ((status == 0)) || echo "? $status"
}

end_case() {
    scancel -u "$USER"
    drain
}

play() {
    local line
    while IFS= read -r -u 3 line; do
        case $line in
        '  '* | '! '* | '? '*) continue ;;
        '== '*) end_case && mkdir ~/"${line#== }" && cd ~/"${line#== }" || exit ;;
        esac
        printf '%s\n' "$line"
        [[ $line != '$ '* ]] || answer "${line#$ }"
        [[ ! -e $work/timeout ]] || { cat "$work/timeout" >&2; exit 1; }
    done 3<"$1"
    end_case
}

play "$1" | perl -pe '
    BEGIN { $| = 1 }
    %jobs = () if /^== /;
    next unless /^[ !] /;
    s/\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d/YYYY-MM-DDThh:mm:ss/g;
    s/^  \w{3} \w{3} [ \d]\d \d\d:\d\d:\d\d \d{4}$/  DATE/;
    s/(?<![1-9])7\d{3}(?!\d)/"JOB" . ($jobs{$&} ||= keys %jobs)/ge;
'
