report: launched.pt
	echo reported >> ledger

launched.pt:
	echo launched >> ledger
	torchrun --standalone --nproc-per-node 2 member.py launched

# Trains without a launcher, and then refuses the model. A failure within seconds would never be repeated.
release:
	echo trained >> ledger
	python member.py refused
	sleep 15
	grep -q accurate refused.pt
