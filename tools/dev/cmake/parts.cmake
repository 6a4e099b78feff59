# The parts above the core. Each has an option AGON_<NAME>, registers itself, and is never included by the core, nor by
# a part that does not need it; tools/dev/check-includes reads this file and checks that. engine/parts.h names them too.
option(AGON_PARTS "The default of the option of each part above the core" ON)
set(AGON_HAS_ALL_PARTS ON)

# agon_part(NAME DESCRIPTION FOLDERS folder... [NEEDS name...]) adds the option. Only check-includes uses the folders.
# A path without its suffix stands for a source and its header.
function(agon_part name description)
  cmake_parse_arguments(PARSE_ARGV 2 arg "" "" "FOLDERS;NEEDS")
  option(AGON_${name} "Build ${description}" ${AGON_PARTS})
  foreach(other ${arg_NEEDS})
    if(AGON_${name} AND NOT AGON_${other})
      message(FATAL_ERROR "AGON_${name} needs AGON_${other}, which is off; pass -DAGON_${other}=ON or -DAGON_${name}=OFF")
    endif()
  endforeach()
  if(NOT AGON_${name})
    set(AGON_HAS_ALL_PARTS OFF PARENT_SCOPE)
  endif()
endfunction()

agon_part(AUTO "automatic settings" FOLDERS algorithms/settings/auto)
agon_part(IMPORT "further data formats, tables and masks"
          FOLDERS datasets/convert/register_import datasets/convert/list/label_tables datasets/convert/decode/arrays
                  datasets/convert/decode/masks datasets/convert/formats/array_files datasets/convert/formats/npy_folder
                  datasets/convert/formats/parquet datasets/convert/formats/parquet_plugin
                  datasets/convert/formats/shards datasets/convert/formats/webdataset datasets/convert/codecs/imported
                  datasets/convert/codecs/bmp datasets/convert/codecs/gif datasets/convert/codecs/pnm
                  datasets/convert/codecs/stb)
agon_part(PRETRAINED "pretrained models" FOLDERS engine/pretrained)
agon_part(REPORTS "reports, sweeps and monitoring" FOLDERS tools/reports)
agon_part(SITES "runs over sites, and gRPC" FOLDERS engine/comm/grpc engine/comm/tls tools/sites NEEDS REPORTS)
agon_part(AUDIT "audit, release and export" FOLDERS tools/audit NEEDS IMPORT PRETRAINED REPORTS)
agon_part(PYTHON "the Python module, where nanobind is found"
          FOLDERS tools/python NEEDS AUDIT AUTO IMPORT PRETRAINED REPORTS SITES)
