"""Shows operators what happens to packets: explanations, captures, top clients, and the frames that cards lose."""
