# Prepares, trains and evaluates without a launcher. Each line imports Trainer, and only the second trains.
printf '1\n2\n' | python around_training.py prepare > prepared.log
VALUE=2 python student.py --variable VALUE
score=$(python around_training.py evaluate)
echo "status $?, $score" > ledger
python around_training.py refuse
