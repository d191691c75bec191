"""The workers that a script starts itself, as with mp.spawn.

starts.py prepares each as the script starts it, and child.py sets it up from within. joining.py waits until a process
joins a process group, and member.py then makes it a rank. Lightning's ranks take the way of lightning.py instead.
"""
