"""The process that performs the calls of clients: `trimaran peer run`, or a command while no peer runs. The way of a call:

trimaran.Client.ps → trimaran/connection.py → a socket → control_server.py → verbs/perform.py → verbs/files.py `ps`
"""
