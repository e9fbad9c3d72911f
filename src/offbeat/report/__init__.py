"""Tables, plots, HTML reports and trace exports."""
