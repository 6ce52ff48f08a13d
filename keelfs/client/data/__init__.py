"""The data path: turns a file's reads and writes into slices and blocks, and moves those to and from the object store.

Start with file_data.py. Reads continue in reader.py and block_source.py, writes in writer.py and uploader.py.
data_path.py owns the files of one client, and transfers.py connects the parts that they share. data_api.py is the interface.
"""
