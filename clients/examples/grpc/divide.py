"""On any node, after `protoc --python_out=. divider.proto`: python3 divide.py HOME/USER/divider 84 2"""
import sys
import grpc
from divider_pb2 import Fraction, Quotient

name, numerator, denominator = sys.argv[1:]
# Some versions send the path as the authority, which the server refuses.
channel = grpc.insecure_channel(f"unix:/run/homing/port/{name}", [("grpc.default_authority", "localhost")])
divide = channel.unary_unary("/divider.Divider/Divide", Fraction.SerializeToString, Quotient.FromString)
try:
    print(divide(Fraction(numerator=int(numerator), denominator=int(denominator))).value)
except grpc.RpcError as error:
    sys.exit(error.details())
