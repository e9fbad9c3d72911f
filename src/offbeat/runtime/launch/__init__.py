"""Process launch and rendezvous."""
