// Serializes the subset of onnx.proto that a feed-forward network needs, in the protobuf wire format.
#include "engine/nn/graph/onnx.h"

#include <fmt/ranges.h>

#include "engine/io/files.h"
#include "engine/io/formats.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Builds a protobuf message field by field.
class Message {
 public:
  Message& number(uint32_t field, int64_t value) {
    tag(field, kVarint);
    varint(static_cast<uint64_t>(value));
    return *this;
  }
  Message& real(uint32_t field, float value) {
    tag(field, kFixed32);
    text_.append(reinterpret_cast<const char*>(&value), sizeof(value));
    return *this;
  }
  Message& bytes(uint32_t field, const std::string& value) {
    tag(field, kLengthDelimited);
    varint(value.size());
    text_ += value;
    return *this;
  }
  const std::string& text() const { return text_; }

 private:
  enum WireType : uint32_t { kVarint = 0, kLengthDelimited = 2, kFixed32 = 5 };

  void tag(uint32_t field, WireType type) { varint(field << 3 | type); }
  /// Appends 7 bits per byte, the lowest first. The high bit of a byte says that more bytes follow.
  void varint(uint64_t value) {
    for (; value > 127; value >>= 7) text_ += static_cast<char>(value | 128);
    text_ += static_cast<char>(value);
  }
  std::string text_;
};

constexpr int64_t kFloats = 1;    // TensorProto.DataType.FLOAT
constexpr int64_t kIntegers = 7;  // TensorProto.DataType.INT64

/// Serializes a TensorProto, whose fields are 1 dims, 2 data_type, 8 name and 9 raw_data.
std::string tensor(const std::string& name, const std::vector<int64_t>& shape, int64_t type, const void* data,
                   size_t bytes) {
  Message message;
  for (const int64_t side : shape) message.number(1, side);
  return message.number(2, type).bytes(8, name).bytes(9, {static_cast<const char*>(data), bytes}).text();
}

/// Returns the name of a dynamic size of the input or output `name`, whose `axis` does not count the batch. Runtimes
/// take sizes with equal names to be equal.
std::string size_name(const std::string& name, size_t axis) {
  if (axis == 0) return name + "_channels";
  return name + (axis == 1 ? "_height" : "_width");
}

std::string signature_line(const char* role, const std::string& name, const std::vector<int64_t>& shape) {
  std::vector<std::string> sizes{"n"};
  for (size_t axis = 0; axis < shape.size(); ++axis)
    sizes.push_back(shape[axis] == OnnxGraph::kDynamic ? size_name(name, axis) : std::to_string(shape[axis]));
  return fmt::format("{} {} [{}]\n", role, name, fmt::join(sizes, ", "));
}

/// Serializes the ValueInfoProto of an input or output of shape [n, shape...].
std::string value_info(const std::string& name, const std::vector<int64_t>& shape, int64_t type) {
  // Field numbers in onnx.proto:
  //   TensorShapeProto: 1 dim;  Dimension: 1 dim_value, 2 dim_param;  TypeProto.Tensor: 1 elem_type, 2 shape
  //   TypeProto: 1 tensor_type;  ValueInfoProto: 1 name, 2 type
  Message sides;
  sides.bytes(1, Message().bytes(2, "n").text());
  for (size_t axis = 0; axis < shape.size(); ++axis) {
    Message side;
    if (shape[axis] == OnnxGraph::kDynamic)
      side.bytes(2, size_name(name, axis));
    else
      side.number(1, shape[axis]);
    sides.bytes(1, side.text());
  }
  const std::string tensor = Message().number(1, type).bytes(2, sides.text()).text();
  return Message().bytes(1, name).bytes(2, Message().bytes(1, tensor).text()).text();
}

}  // namespace

void OnnxGraph::input(const std::string& name, const std::vector<int64_t>& shape, bool integers) {
  inputs_ += Message().bytes(11, value_info(name, shape, integers ? kIntegers : kFloats)).text();
  signature_ += signature_line("input", name, shape);
}

std::string OnnxGraph::constant(const std::string& name, const std::vector<int64_t>& shape,
                                std::span<const float> values) {
  constants_.push_back({name, shape, {values.begin(), values.end()}});
  return name;
}

std::string OnnxGraph::constant(const std::string& name, const std::vector<int64_t>& values) {
  const std::vector<int64_t> shape{std::ssize(values)};
  body_ += Message().bytes(5, tensor(name, shape, kIntegers, values.data(), values.size() * sizeof(int64_t))).text();
  return name;
}

std::span<const float> OnnxGraph::values(const std::string& constant) const {
  for (const Constant& known : constants_)
    if (known.name == constant) return known.values;
  fail(ErrorCode::kRun, "an ONNX graph has no constant \"{}\"; please report it", constant);
}

std::string OnnxGraph::node(const std::string& operation, const std::vector<std::string>& inputs,
                            const Attributes& attributes) {
  // Field numbers in onnx.proto:
  //   GraphProto: 1 node;  NodeProto: 1 input, 2 output, 4 op_type, 5 attribute
  //   AttributeProto: 1 name, 2 float, 3 int, 4 string, 8 ints, 20 type
  enum Type { kReal = 1, kNumber = 2, kText = 3, kNumbers = 7 };  // AttributeProto.AttributeType
  const std::string output = unique_name();
  Message node;
  for (const std::string& input : inputs) node.bytes(1, input);
  used_.insert(inputs.begin(), inputs.end());
  node.bytes(2, output).bytes(4, operation);
  for (const auto& [name, value] : attributes) {
    Message attribute;
    attribute.bytes(1, name);
    if (const auto* number = std::get_if<int64_t>(&value)) attribute.number(3, *number).number(20, kNumber);
    if (const auto* real = std::get_if<float>(&value)) attribute.real(2, *real).number(20, kReal);
    if (const auto* text = std::get_if<std::string>(&value)) attribute.bytes(4, *text).number(20, kText);
    if (const auto* numbers = std::get_if<std::vector<int64_t>>(&value)) {
      for (const int64_t number : *numbers) attribute.number(8, number);
      attribute.number(20, kNumbers);
    }
    node.bytes(5, attribute.text());
  }
  body_ += Message().bytes(1, node.text()).text();
  return output;
}

void OnnxGraph::metadata(const std::string& key, const std::string& value) {
  metadata_ += Message().bytes(14, Message().bytes(1, key).bytes(2, value).text()).text();
}

void OnnxGraph::alias(const std::string& name, const std::string& value) {
  used_.insert(value);
  body_ += Message().bytes(1, Message().bytes(1, value).bytes(2, name).bytes(4, "Identity").text()).text();
}

void OnnxGraph::output(const std::string& name, const std::string& value, const std::vector<int64_t>& shape) {
  alias(name, value);
  outputs_ += Message().bytes(12, value_info(name, shape, kFloats)).text();
  signature_ += signature_line("output", name, shape);
}

void OnnxGraph::write(const std::string& path) const {
  // Protobuf cannot parse a message of 2 GiB. The margin covers the tags and lengths around a constant or the model.
  constexpr size_t kMaxBytes = size_t{1} << 31;
  constexpr size_t kMargin = 256;
  size_t bytes = kMargin + body_.size() + inputs_.size() + outputs_.size() + metadata_.size();
  for (const auto& [constant, sides, values] : constants_)
    if (used_.contains(constant)) bytes += kMargin + constant.size() + values.size() * sizeof(float);
  if (bytes >= kMaxBytes)
    fail(ErrorCode::kUsage,
         "{} would have {:.2f} GiB, but an ONNX file holds at most 2 GiB; train a smaller network, or load the "
         "model's .safetensors file into PyTorch, where it is a state_dict",
         path, static_cast<double>(bytes) / (1 << 30));

  // Field numbers in onnx.proto:
  //   GraphProto: 2 name, 5 initializer;  OperatorSetIdProto: 1 domain, 2 version
  //   ModelProto: 1 ir_version, 2 producer_name, 3 producer_version, 7 graph, 8 opset_import
  std::string graph = body_;
  for (const auto& [constant, sides, values] : constants_)
    if (used_.contains(constant))
      graph +=
          Message().bytes(5, tensor(constant, sides, kFloats, values.data(), values.size() * sizeof(float))).text();
  graph += Message().bytes(2, "agon").text() + inputs_ + outputs_;
  // ONNX 1.12 and newer read these versions.
  constexpr int64_t kFormat = 8;      // IR version
  constexpr int64_t kOperators = 17;  // opset version
  write_atomically(path, Message()
                                 .number(1, kFormat)
                                 .bytes(2, "agon")
                                 .bytes(3, fmt::format("{}+{}", AGON_VERSION, agon_commit()))
                                 .bytes(7, graph)
                                 .bytes(8, Message().bytes(1, "").number(2, kOperators).text())
                                 .text() +
                             metadata_);
}

std::string OnnxContext::integers(const std::vector<int64_t>& values) const {
  return graph.constant(graph.unique_name(), values);
}

std::string OnnxContext::floats(const std::vector<float>& values, const std::vector<int64_t>& shape) const {
  return graph.constant(graph.unique_name(), shape, values);
}

std::string OnnxContext::image(const std::string& value, const Shape& shape) const {
  return shape.flat() ? graph.as_image(value) : value;
}

std::string OnnxContext::channels_last(const std::string& value, const Shape& shape) const {
  return node("Transpose", {image(value, shape)}, {{"perm", std::vector<int64_t>{0, 2, 3, 1}}});
}

std::string OnnxContext::from_channels_last(const std::string& value) const {
  return from_image(node("Transpose", {value}, {{"perm", std::vector<int64_t>{0, 3, 1, 2}}}));
}

}  // namespace agon
