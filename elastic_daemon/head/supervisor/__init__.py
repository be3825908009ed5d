"""The supervisor process, which feeds events to the controller and executes its actions."""
