# `sweep.sh WAY all|missing`: one launch for each member. WAY is mktemp, rewritten, unnamed, or the name of a variable.
set -eu
trap 'rm -f "${temporary-}"' EXIT
for value in 1 2; do
    if [ "$2" = missing ] && [ -e "model-$value.pt" ]; then continue; fi
    case $1 in
        mktemp)
            temporary=$(mktemp --suffix=.json)
            echo "{\"value\": $value}" > "$temporary"
            torchrun --standalone student.py --config "$temporary"
            rm "$temporary" ;;
        rewritten)
            echo "{\"value\": $value}" > config.json
            torchrun --standalone student.py --config config.json ;;
        unnamed)
            echo $value > hparams.txt
            torchrun --standalone student.py --stem hparams | tee "log-$value" ;;
        *) env "$1=$value" torchrun --standalone student.py --variable "$1" ;;
    esac
done
echo "the sweep is complete"
