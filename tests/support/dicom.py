"""Writes minimal DICOM files, without pydicom."""
import struct


def dicom(values, patient, name="Doe", burned_in="NO", text=""):
    """Returns a file (explicit VR, little endian) of the bytes `values` [H, W]. `text` fills several free and coded attributes."""
    def tag(group, element, kind, data):
        data += b"\0" * (len(data) % 2)
        return struct.pack("<HH2s2xI" if kind == b"OB" else "<HH2sH", group, element, kind, len(data)) + data
    sop, text = b"1.2.840.10008.5.1.4.1.1.7", text.encode()
    meta = tag(2, 2, b"UI", sop) + tag(2, 0x10, b"UI", b"1.2.840.10008.1.2.1")
    numbers = b"".join(tag(0x28, element, b"US", struct.pack("<H", n))
                       for element, n in zip((0x10, 0x11, 0x100, 0x101, 0x102, 0x103), (*values.shape, 8, 8, 7, 0)))
    return (bytes(128) + b"DICM" + tag(2, 0, b"UL", struct.pack("<I", len(meta))) + meta + tag(8, 0x16, b"UI", sop)
            + tag(8, 0x60, b"CS", text) + tag(8, 0x68, b"CS", text) + tag(8, 0x80, b"LO", text) + tag(8, 0x103e, b"LO", text)
            + tag(0x10, 0x10, b"PN", name.encode()) + tag(0x10, 0x20, b"LO", patient.encode()) + tag(0x20, 0x20, b"CS", text)
            + tag(0x28, 2, b"US", b"\1\0") + tag(0x28, 4, b"CS", b"MONOCHROME2 ") + numbers
            + tag(0x28, 0x301, b"CS", burned_in.encode()) + tag(0x54, 0x1001, b"CS", text) + tag(0x7fe0, 0x10, b"OB", values.tobytes()))
