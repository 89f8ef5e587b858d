from fedsim.run_folder.formats.summary import *
