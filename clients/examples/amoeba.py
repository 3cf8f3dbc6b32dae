"""Amoeba: objects behind one port, and capabilities that their holder can narrow and not widen.

Without an argument it is the server; with that server's port, HOME/USER/amoeba, the client.
"""
import functools, hmac, json, secrets, socket, sys
import port


def narrow(capability, allowed):
    """Needs no server: the new check is made from the former one, which cannot be had back from it."""
    check = hmac.new(capability["check"].encode(), allowed.encode(), "sha256").hexdigest()
    return {**capability, "limits": capability["limits"] + [allowed], "check": check}


def server():
    client, objects = port.serve("amoeba").accept()[0], []
    while client.recv(1, socket.MSG_PEEK):
        operation, given, value = json.loads(port.recv(client)[0])  # getreq
        if operation == "create":
            given = {"object": len(objects), "limits": [], "check": secrets.token_hex()}
            objects.append({"owner": given, "value": value})
        it = objects[given["object"]]
        genuine = functools.reduce(narrow, given["limits"], it["owner"])
        if not hmac.compare_digest(genuine["check"], given["check"]):
            port.refuse(client, "forged or revoked")
        elif any(operation not in allowed.split() for allowed in given["limits"]):
            port.refuse(client, "not allowed")
        else:
            if operation == "revoke":
                it["owner"]["check"] = secrets.token_hex()
            port.send(client, json.dumps(it["value" if operation == "read" else "owner"]).encode())  # putrep


def client(name):
    server = port.to(name)

    def trans(operation, capability, value=None):
        try:
            return json.loads(port.call(server, json.dumps([operation, capability, value]).encode())[0])
        except port.Refused as why:
            return why

    owner = trans("create", None, "a file")
    reader = narrow(owner, "read")
    print(trans("read", reader))
    input("Move either end, then press Enter\n")
    print(trans("revoke", narrow(reader, "revoke")))
    print(trans("revoke", {**reader, "limits": []}))
    trans("revoke", owner)
    print(trans("read", reader))


client(sys.argv[1]) if sys.argv[1:] else server()
