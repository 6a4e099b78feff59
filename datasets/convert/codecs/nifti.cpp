// Reads NIfTI-1 and NIfTI-2 files, plain or gzipped, and writes NIfTI-1. nifti_clib provides the headers' layout and
// byte swapping; its reader is not used, because it needs a file with a known suffix and holds all volumes in memory.
#include <nifti2_io.h>

#include <array>

#include "datasets/convert/codecs/codec.h"
#include "datasets/image/samples.h"
#include "datasets/io/room.h"
#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMaxDeflateRatio = 1032;
constexpr double kMaxVoxelOffset = 1 << 28;     // bytes of header extensions
constexpr int64_t kMaxVolumeBytes = 1LL << 32;  // held in memory when slicing along axis 0 or 1
constexpr int64_t kMaxWrittenSide = 32767;      // a limit of the format
constexpr int64_t kMaxWrittenBytes = 1LL << 31;

/// Reads a plain or gzipped file from start to end.
class SequentialFile {
 public:
  explicit SequentialFile(const DecodeJob& job) : job_(job), rest_(job.file()) {
    if (rest_.starts_with("\x1f\x8b")) inflater_.emplace(rest_);
  }
  bool is_compressed() const { return inflater_.has_value(); }

  std::string read(size_t size) {
    std::string bytes = inflater_ ? inflater_->read(size) : std::string(rest_.substr(0, size));
    if (bytes.size() < size) job_.corrupt("the data end early");
    if (!inflater_) rest_.remove_prefix(size);
    return bytes;
  }

  /// Verifies the gzip checksum, which follows the data.
  void finish() {
    constexpr size_t kMaxPadding = 1 << 20;
    if (!inflater_) return;
    inflater_->read(kMaxPadding);
    if (!inflater_->finished()) job_.corrupt("the gzip stream does not end with the voxels and their checksum");
  }

 private:
  const DecodeJob& job_;
  std::string_view rest_;
  std::optional<Inflater> inflater_;
};

/// Holds what is needed of either version of the header.
struct Nifti {
  std::array<int64_t, 3> shape{1, 1, 1};  ///< axis 0 varies fastest
  int64_t volumes = 1;                    ///< product of all further axes
  SampleType type;
  int64_t channels = 1;
  bool swapped = false;
  double slope = 1;
  double intercept = 0;
  Window window;                              ///< cal_min and cal_max
  std::array<double, 3> spacing{};            ///< of each axis, in mm
  std::array<int, 3> directions{-1, -1, -1};  ///< of each axis, as indices into kDirections
  size_t extension_bytes = 0;                 ///< between the header and the voxels
  decltype(ImageHeader::affine) affine;
};

SampleType sample_type(int datatype, const DecodeJob& job) {
  int bytes = 0;
  nifti_datatype_sizes(datatype, &bytes, nullptr);
  const auto is = [&](auto... types) { return ((datatype == types) || ...); };
  if (is(DT_RGB24, DT_RGBA32)) return {};
  if (is(DT_UINT8, DT_UINT16, DT_UINT32, DT_UINT64)) return {SampleType::kUnsigned, 8 * bytes};
  if (is(DT_INT8, DT_INT16, DT_INT32, DT_INT64)) return {SampleType::kSigned, 8 * bytes};
  if (is(DT_FLOAT32, DT_FLOAT64)) return {SampleType::kFloat, 8 * bytes};
  job.unsupported(fmt::format("the data type {}", nifti_datatype_string(datatype)), "save it as float32");
}

/// Sets the affine, the spacing and the directions, from the sform or else the qform, as nibabel does.
template <class Header>
void read_geometry(const Header& header, Nifti& nifti) {
  nifti_dmat44 affine{};
  if (header.sform_code > 0) {
    std::copy_n(header.srow_x, 4, affine.m[0]);
    std::copy_n(header.srow_y, 4, affine.m[1]);
    std::copy_n(header.srow_z, 4, affine.m[2]);
  } else if (header.qform_code > 0) {
    affine = nifti_quatern_to_dmat44(header.quatern_b, header.quatern_c, header.quatern_d, header.qoffset_x,
                                     header.qoffset_y, header.qoffset_z, header.pixdim[1], header.pixdim[2],
                                     header.pixdim[3], header.pixdim[0]);
  }
  if (header.sform_code > 0 || header.qform_code > 0)
    nifti.affine = std::array{std::to_array(affine.m[0]), std::to_array(affine.m[1]), std::to_array(affine.m[2])};
  const int unit = XYZT_TO_SPACE(header.xyzt_units);
  double millimeters_per_unit = 1;
  if (unit == NIFTI_UNITS_METER) millimeters_per_unit = 1e3;
  if (unit == NIFTI_UNITS_MICRON) millimeters_per_unit = 1e-3;
  for (int axis = 0; axis < 3; ++axis) {
    nifti.spacing[axis] = std::abs(header.pixdim[axis + 1]) * millimeters_per_unit;
    // NIfTI's x and y point right and anterior (RAS), and DICOM's left and posterior (LPS).
    nifti.directions[axis] = closest_direction({-affine.m[0][axis], -affine.m[1][axis], affine.m[2][axis]});
  }
}

/// Reads and validates a NIfTI-1 or NIfTI-2 header in either byte order. `start` holds its first four bytes, which have
/// already been read from `file`.
template <class Header>
Nifti read_header(const std::string& start, SequentialFile& file, const DecodeJob& job) {
  Header header{};
  (start + file.read(sizeof header - start.size())).copy(reinterpret_cast<char*>(&header), sizeof header);
  Nifti nifti{.swapped = header.sizeof_hdr != sizeof header};
  if (nifti.swapped) swap_nifti_header(&header, std::is_same_v<Header, nifti_1_header> ? 1 : 2);
  if (header.sizeof_hdr != sizeof header || header.dim[0] < 1 || header.dim[0] > 7) job.corrupt("invalid NIfTI header");
  if (header.intent_code >= 3000 && header.intent_code < 3100)
    job.unsupported("CIFTI data instead of a volume", "save the values as .npy");
  for (int axis = 0; axis < header.dim[0]; ++axis) {
    const int64_t size = header.dim[axis + 1];
    if (size < 1 || size > kMaxFramePixels || nifti.volumes > kMaxFrames) job.corrupt("invalid dimensions");
    (axis < 3 ? nifti.shape[axis] : nifti.volumes) *= size;
  }
  if (nifti.volumes > kMaxFrames) job.corrupt("invalid dimensions");
  nifti.type = sample_type(header.datatype, job);
  nifti.channels = header.datatype == DT_RGB24 ? 3 : header.datatype == DT_RGBA32 ? 4 : 1;
  if (nifti.channels == 1 && header.scl_slope != 0 && std::isfinite(header.scl_slope)) {
    if (!std::isfinite(header.scl_inter)) job.corrupt("scl_inter is not finite");
    nifti.slope = header.scl_slope;
    nifti.intercept = header.scl_inter;
  }
  nifti.window = {header.cal_min, header.cal_max};
  read_geometry(header, nifti);
  const double offset = header.vox_offset == 0 ? sizeof header + 4 : static_cast<double>(header.vox_offset);
  if (!(offset >= sizeof header && offset <= kMaxVoxelOffset)) job.corrupt("invalid vox_offset");
  nifti.extension_bytes = static_cast<size_t>(offset) - sizeof header;
  return nifti;
}

/// Converts the row-major `voxels` of one slice to a frame: to rescaled floats if `is_high_depth` is set, and otherwise
/// to 8-bit pixels. May swap the bytes of `voxels` in place.
Frame to_frame(std::string& voxels, const Nifti& nifti, bool is_high_depth) {
  if (!is_high_depth) return {.pixels = {voxels.begin(), voxels.end()}};
  const int bytes = nifti.type.bits / 8;
  Frame frame{.values = std::vector<float>(voxels.size() / bytes),
              .window = nifti.window,
              .range = nifti.type.range(nifti.slope, nifti.intercept)};
  if (nifti.swapped && bytes > 1) nifti_swap_Nbytes(std::ssize(frame.values), bytes, voxels.data());
  for_each_sample(voxels.data(), nifti.type, std::ssize(frame.values), [&](int64_t i, double value) {
    frame.values[i] = static_cast<float>(value * nifti.slope + nifti.intercept);
  });
  return frame;
}

/// Returns the volume's axes that become the rows and the columns of a slice along `axis`, as in numpy.take().
std::pair<int, int> plane_axes(int axis) { return {axis == 0 ? 1 : 0, axis == 2 ? 1 : 2}; }

/// Implements ImageCodec::decode for NIfTI. Each slice along FrameOptions::slice_axis becomes a frame.
void decode(DecodeJob& job) {
  const int axis = job.options().slice_axis;
  if (axis < 0 || axis > 2) fail(ErrorCode::kUsage, "expected a slice axis of 0, 1 or 2, got {}", axis);
  SequentialFile file(job);
  const std::string start = file.read(4);
  const bool version_2 = integer_at(start, 0, 4) == sizeof(nifti_2_header) ||
                         integer_at(start, 0, 4, std::endian::big) == sizeof(nifti_2_header);
  const Nifti nifti =
      version_2 ? read_header<nifti_2_header>(start, file, job) : read_header<nifti_1_header>(start, file, job);

  const auto [row_axis, column_axis] = plane_axes(axis);
  const bool plain_bytes = nifti.type == SampleType{} && nifti.slope == 1 && nifti.intercept == 0 &&
                           (!(nifti.window.low < nifti.window.high) || nifti.window == Window{0, 255});
  ImageHeader header{.frames = nifti.volumes * nifti.shape[axis],
                     .height = nifti.shape[row_axis],
                     .width = nifti.shape[column_axis],
                     .channels = nifti.channels,
                     .is_high_depth = nifti.channels == 1 && !plain_bytes};
  header.affine = nifti.affine;
  header.volumes = nifti.volumes;
  header.declared.orientation = orientation_text(nifti.directions[column_axis], nifti.directions[row_axis]);
  if (const double height = nifti.spacing[row_axis], width = nifti.spacing[column_axis];
      std::isnormal(height / width)) {
    header.pixel_aspect = height / width;
    header.pixel_width = width;
  }
  const int64_t voxel_bytes = nifti.channels * nifti.type.bits / 8;
  const std::array<int64_t, 3> stride{voxel_bytes, voxel_bytes * nifti.shape[0],
                                      voxel_bytes * nifti.shape[0] * nifti.shape[1]};
  const int64_t slices_per_block = axis == 2 ? 1 : nifti.shape[axis];  // only slices along axis 2 are contiguous
  const int64_t slice_bytes = header.height * header.width * voxel_bytes;
  if (static_cast<double>(slices_per_block) * static_cast<double>(slice_bytes) > kMaxVolumeBytes)
    job.unsupported("a volume of more than 4 GiB", "slice it along axis 2");
  if (!job.start(header, file.is_compressed() ? kMaxDeflateRatio : 1)) return;

  file.read(nifti.extension_bytes);
  for (int64_t done = 0; done < header.frames; done += slices_per_block) {
    const std::string block = file.read(slices_per_block * slice_bytes);
    std::string slice(slice_bytes, '\0');
    for (int64_t index = 0; index < slices_per_block; ++index) {
      for (int64_t y = 0; y < header.height; ++y)
        for (int64_t x = 0; x < header.width; ++x)
          std::memcpy(&slice[(y * header.width + x) * voxel_bytes],
                      &block[index * stride[axis] + y * stride[row_axis] + x * stride[column_axis]], voxel_bytes);
      job.emit(to_frame(slice, nifti, header.is_high_depth));
    }
  }
  file.finish();
}

/// Receives the next bytes of a file.
using Output = std::function<void(std::string_view bytes)>;

/// Compresses the bytes that `produce` writes into a gzip file. Throws Error(kRun) if zlib fails.
void write_gzip(const std::function<void(const Output&)>& produce, const Output& output) {
  constexpr int kGzip = 16 + MAX_WBITS, kMemoryLevel = 8;
  z_stream stream{};
  deflateInit2(&stream, Z_DEFAULT_COMPRESSION, Z_DEFLATED, kGzip, kMemoryLevel, Z_DEFAULT_STRATEGY);
  const std::unique_ptr<z_stream, decltype(&deflateEnd)> owner(&stream, deflateEnd);
  std::string buffer(1 << 16, '\0');
  const auto compress = [&](std::string_view bytes, int flush) {
    stream.next_in = reinterpret_cast<Bytef*>(const_cast<char*>(bytes.data()));
    stream.avail_in = static_cast<uInt>(bytes.size());
    do {
      stream.next_out = reinterpret_cast<Bytef*>(buffer.data());
      stream.avail_out = static_cast<uInt>(buffer.size());
      if (deflate(&stream, flush) == Z_STREAM_ERROR) fail(ErrorCode::kRun, "cannot compress a NIfTI file with zlib");
      output({buffer.data(), buffer.size() - stream.avail_out});
    } while (stream.avail_out == 0);
  };
  produce([&](std::string_view bytes) { compress(bytes, Z_NO_FLUSH); });
  compress({}, Z_FINISH);
}

/// Returns the header's `datatype` for voxels of one sample.
short datatype_code(SampleType type) {
  if (type.kind == SampleType::kFloat) return DT_FLOAT32;
  if (type.kind == SampleType::kSigned) return DT_INT16;
  return type.bits == 16 ? DT_UINT16 : DT_UINT8;
}

/// Writes an uncompressed NIfTI-1 file for `raster`, whose samples are in `parts`, with voxels of unit size and no
/// orientation. Channels become the fourth axis, unless they are 8-bit RGB. Throws Error(kUsage) if the raster is too
/// large for the format.
void write_plain(const Raster& raster, const RasterParts& parts, const Output& output) {
  const auto [row_axis, column_axis] = plane_axes(raster.slice_axis);
  const bool is_rgb = raster.is_color && raster.channels == 3 && raster.type == SampleType{};
  const int64_t channels = is_rgb ? 1 : raster.channels, slices = raster.frames / raster.volumes;
  const int64_t voxel_bytes = raster.row_bytes() / raster.width / channels;
  std::array<int64_t, 4> shape{0, 0, 0, raster.volumes * channels};
  shape[row_axis] = raster.height;
  shape[column_axis] = raster.width;
  shape[raster.slice_axis] = slices;
  if (std::ranges::max(shape) > kMaxWrittenSide || raster.bytes() >= kMaxWrittenBytes)
    fail(ErrorCode::kUsage, "expected at most {} slices and 2 GiB for a NIfTI file; write a folder instead",
         kMaxWrittenSide);

  nifti_1_header header{.sizeof_hdr = sizeof header, .vox_offset = sizeof header + 4, .scl_slope = 1};
  std::ranges::fill(header.dim, 1);
  std::ranges::fill(header.pixdim, 1.f);
  std::ranges::copy(shape, header.dim + 1);
  header.dim[0] = shape[3] > 1 ? 4 : 3;
  header.bitpix = static_cast<short>(8 * voxel_bytes);
  header.datatype = is_rgb ? short{DT_RGB24} : datatype_code(raster.type);
  std::strcpy(header.descrip, kGeneratedSignature);
  std::strcpy(header.magic, "n+1");

  std::string start(static_cast<size_t>(header.vox_offset), '\0');
  std::memcpy(start.data(), &header, sizeof header);
  output(start);

  // A part can be written at once if the file's last axis counts the parts' frames or volumes.
  const bool streams = channels == 1 && (raster.volumes > 1 || raster.slice_axis == 2);
  if (!streams)
    check_memory_room(static_cast<double>(raster.bytes()), "the slices of a NIfTI file", "write a folder instead");
  const std::array<int64_t, 4> stride{1, shape[0], shape[0] * shape[1], shape[0] * shape[1] * shape[2]};
  std::string voxels;
  int64_t written = 0;  // bytes of voxels before `voxels`
  int64_t frame = 0;
  parts([&](std::string_view samples) {
    voxels.resize(streams ? samples.size() : raster.bytes());
    for (const char* from = samples.data(); from != samples.data() + samples.size(); ++frame)
      for (int64_t y = 0; y < raster.height; ++y)
        for (int64_t x = 0; x < raster.width; ++x)
          for (int64_t c = 0; c < channels; ++c, from += voxel_bytes) {
            const int64_t voxel = frame % slices * stride[raster.slice_axis] + y * stride[row_axis] +
                                  x * stride[column_axis] + (frame / slices * channels + c) * stride[3];
            std::memcpy(&voxels[voxel * voxel_bytes - written], from, voxel_bytes);
          }
    if (!streams && frame < raster.frames) return;
    output(voxels);
    written += std::ssize(voxels);
  });
}

void write_nifti(const Raster& raster, const RasterParts& parts, const Output& output) {
  if (!raster.compressed) return write_plain(raster, parts, output);
  write_gzip([&](const Output& plain) { write_plain(raster, parts, plain); }, output);
}

std::string encode(const Raster& raster) {
  std::string file;
  write_nifti(
      raster, [&](const auto& take) { take(raster.samples); }, [&](std::string_view bytes) { file += bytes; });
  return file;
}

void write_slices(const Raster& layout, const RasterParts& parts, AtomicFile& file) {
  write_nifti(layout, parts, [&](std::string_view bytes) { file.write(bytes.data(), bytes.size()); });
}

}  // namespace
}  // namespace agon

extern "C" const void* agon_image_codec() {
  static const agon::ImageCodec codec{AGON_PLUGIN_ABI, agon::decode, [] { return std::string("nifti_clib"); },
                                      agon::encode, agon::write_slices};
  return &codec;
}
