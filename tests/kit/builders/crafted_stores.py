"""PKCS12 stores and PKCS8 keys with chosen parameters of key derivation. Their ciphertexts are meaningless."""

from tierd.kafka_client.pem import split_elements, split_sequence

SEQUENCE, OCTETS, EXPLICIT = 0x30, 0x04, 0xA0
_CONSTRUCTED = 0x20


def encode(tag, *parts):
    content = b"".join(parts)
    size = len(content).to_bytes((len(content).bit_length() + 7) // 8)
    return bytes([tag]) + (bytes([len(content)]) if len(content) < 0x80 else bytes([0x80 + len(size)]) + size) + content


def sequence(*parts):
    return encode(SEQUENCE, *parts)


def integer(value):
    return encode(0x02, value.to_bytes(value.bit_length() // 8 + 1))


def identifier(text):
    return encode(0x06, bytes.fromhex(text))


_FILLER = encode(OCTETS, bytes(16))
_SHA256 = sequence(identifier("608648016503040201"), encode(0x05))
_DATA = identifier("2a864886f70d010701")


def _pbes2(derivation):
    aes = sequence(identifier("60864801650304012a"), _FILLER)
    return sequence(identifier("2a864886f70d01050d"), sequence(derivation, aes))


def pbkdf2(iterations):
    return _pbes2(sequence(identifier("2a864886f70d01050c"), sequence(_FILLER, integer(iterations))))


def scrypt(cost):
    return _pbes2(sequence(identifier("2b06010401da47040b"), sequence(_FILLER, integer(cost), integer(8), integer(1))))


def triple_des(iterations):
    return sequence(identifier("2a864886f70d010c0103"), sequence(_FILLER, integer(iterations)))


def encrypted_key(algorithm):
    return sequence(algorithm, _FILLER)


def key_bag(algorithm):
    return sequence(identifier("2a864886f70d010c0a0102"), encode(EXPLICIT, encrypted_key(algorithm)))


def nested_bag(bag):
    return sequence(identifier("2a864886f70d010c0a0106"), encode(EXPLICIT, sequence(bag)))


def plain_section(*items):
    return sequence(_DATA, encode(EXPLICIT, encode(OCTETS, sequence(*items))))


def encrypted_section(algorithm):
    content = sequence(integer(0), sequence(_DATA, algorithm, encode(0x80, bytes(16))))
    return sequence(identifier("2a864886f70d010706"), encode(EXPLICIT, content))


def mac(iterations):
    return sequence(sequence(_SHA256, encode(OCTETS, bytes(32))), _FILLER, integer(iterations))


def pbmac1(iterations):
    derivation = sequence(identifier("2a864886f70d01050c"), sequence(_FILLER, integer(iterations), integer(32)))
    algorithm = sequence(identifier("2a864886f70d01050e"), sequence(derivation, _SHA256))
    return sequence(sequence(algorithm, encode(OCTETS, bytes(32))), _FILLER)


def store(*sections, mac=b""):
    return sequence(integer(3), plain_section(*sections), mac)


def remove_mac(raw):
    version, container, _mac = split_sequence(raw)
    return sequence(encode(*version), encode(*container))


def convert_to_ber(raw):
    """Use indefinite lengths, and split long strings, as Bouncy Castle and NSS do."""
    converted = b""
    for tag, content in split_elements(raw):
        if tag & _CONSTRUCTED:
            converted += bytes([tag, 0x80]) + convert_to_ber(content) + bytes(2)
        elif tag == OCTETS and len(content) > 32:
            pieces = (encode(OCTETS, content[start : start + 32]) for start in range(0, len(content), 32))
            converted += bytes([tag | _CONSTRUCTED, 0x80]) + b"".join(pieces) + bytes(2)
        else:
            converted += encode(tag, content)
    return converted
