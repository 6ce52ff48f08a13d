"""The data path: turns a file's reads and writes into slices and blocks, and moves those to and from the object store.

Start with file_data.py. Reads continue in reader.py and block_source.py, writes in writer.py and uploader.py.
transfers.py connects the parts that all files share.
"""
