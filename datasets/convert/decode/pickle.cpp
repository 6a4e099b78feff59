// A stack machine for the part of Python's pickle format that CIFAR needs. Lib/pickletools.py documents the opcodes.
#include "datasets/convert/decode/pickle.h"

#include <algorithm>
#include <cstring>
#include <deque>
#include <map>
#include <nlohmann/json.hpp>

#include "datasets/io/encoding.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr size_t kMaxPickleObjects = 1 << 22, kMaxPickleKeys = 32;

/// Describes a Python object. A call is recorded, never made.
struct PickleObject {
  enum Kind { kConstant, kInteger, kString, kSequence, kDict, kGlobal, kCall };
  Kind kind = kConstant;
  int64_t integer = 0;
  std::string_view text;             ///< kString: the bytes; kGlobal, kCall: the function's name
  std::vector<PickleObject*> items;  ///< kSequence; kDict: keys and values in turn; kCall: the arguments and the state
};

/// Interprets the opcodes of a pickle without running any code. Throws Error(kData) if the pickle is malformed.
class Unpickler {
 public:
  Unpickler(const FileBytes& file, const std::string& path)
      : file_(file), path_(path), rest_(reinterpret_cast<const char*>(file.bytes.data()), file.bytes.size()) {}

  /// Interprets the whole pickle, which must hold a dict, and returns those of its values that are arrays or lists.
  std::vector<NamedArray> arrays() {
    expect(rest_.starts_with('\x80'), "pickle protocol 2 or later");
    while (step()) expect(objects_.size() + stack_.size() + marks_.size() <= kMaxPickleObjects, "fewer objects");
    const PickleObject& dict = as(pop(), PickleObject::kDict);
    expect(dict.items.size() % 2 == 0 && dict.items.size() <= 2 * kMaxPickleKeys, "a dict with a few keys");
    std::vector<NamedArray> found;
    for (size_t i = 0; i < dict.items.size(); i += 2) {
      const std::string name(text_of(dict.items[i]).substr(0, 100));
      const PickleObject& value = *dict.items[i + 1];
      if (value.kind == PickleObject::kSequence && !value.items.empty()) found.push_back(list(name, value));
      if (is_call(&value, "_reconstruct") || is_call(&value, "_frombuffer")) found.push_back(ndarray(name, value));
    }
    return found;
  }

 private:
  void expect(bool found, std::string_view what) const {
    if (!found)
      fail(ErrorCode::kData, "{} is truncated, corrupt or not a pickled dataset: expected {} near byte {}", path_, what,
           file_.bytes.size() - rest_.size());
  }

  std::string_view take(uint64_t bytes) {
    expect(bytes <= rest_.size(), "more data");
    const std::string_view taken = rest_.substr(0, bytes);
    rest_.remove_prefix(bytes);
    return taken;
  }
  uint64_t take_unsigned(uint64_t bytes) {
    uint64_t value = 0;
    expect(bytes <= sizeof value, "an integer of at most 64 bits");
    std::memcpy(&value, take(bytes).data(), bytes);
    return value;
  }
  int64_t take_signed(uint64_t bytes) {
    const uint64_t value = take_unsigned(bytes), unused = (64 - 8 * bytes) % 64;
    return static_cast<int64_t>(value << unused) >> unused;
  }
  std::string_view take_line() {
    const std::string_view line = take(rest_.find('\n'));
    take(1);
    return line;
  }

  void push(PickleObject object) { stack_.push_back(&objects_.emplace_back(std::move(object))); }
  void push_integer(int64_t value) { push({.kind = PickleObject::kInteger, .integer = value}); }
  void push_string(uint64_t length_bytes) {
    push({.kind = PickleObject::kString, .text = take(take_unsigned(length_bytes))});
  }
  void push_global(std::string_view module, std::string_view name) {
    static constexpr std::string_view kNumpy[] = {"_reconstruct", "_frombuffer", "ndarray", "dtype", "scalar"};
    const bool numpy = (module == "numpy" || module.starts_with("numpy.")) && std::ranges::count(kNumpy, name) > 0;
    if (!numpy && !(module == "_codecs" && name == "encode"))
      fail(ErrorCode::kData,
           "expected only arrays, lists and strings in the pickle {}, found a reference to {}, which is not run", path_,
           json_text(fmt::format("{}.{}", module.substr(0, 50), name.substr(0, 50))));
    push({.kind = PickleObject::kGlobal, .text = name});
  }
  PickleObject* top() const {
    expect(!stack_.empty(), "an object on the stack");
    return stack_.back();
  }
  PickleObject* pop() { return pop_many(1)[0]; }
  std::vector<PickleObject*> pop_many(size_t count) {
    expect(count <= stack_.size(), "more objects on the stack");
    std::vector<PickleObject*> items(stack_.end() - count, stack_.end());
    stack_.resize(stack_.size() - count);
    return items;
  }
  std::vector<PickleObject*> pop_to_mark() {
    expect(!marks_.empty(), "a mark");
    const size_t mark = marks_.back();
    marks_.pop_back();
    return pop_many(stack_.size() - mark);
  }
  void append(const std::vector<PickleObject*>& items, PickleObject::Kind kind) {
    std::vector<PickleObject*>& to = as(top(), kind).items;
    to.insert(to.end(), items.begin(), items.end());
  }
  void recall(uint64_t key) {
    expect(memo_.contains(key), "a memoized object");
    stack_.push_back(memo_[key]);
  }

  /// Executes one opcode. Returns false at STOP.
  bool step() {
    using Object = PickleObject;
    // clang-format off
    switch (const uint64_t opcode = take_unsigned(1)) {
      case '.': return false;                                                          // STOP
      case 0x80: take(1); break;                                                       // PROTO
      case 0x95: take(8); break;                                                       // FRAME
      case '(': marks_.push_back(stack_.size()); break;                                // MARK
      case 'N': push({}); break;                                                       // NONE
      case 'G': take(8); push({}); break;                                              // BINFLOAT
      case 0x88: case 0x89: push_integer(opcode == 0x88); break;                       // NEWTRUE, NEWFALSE
      case 'K': push_integer(take_unsigned(1)); break;                                 // BININT1
      case 'M': push_integer(take_unsigned(2)); break;                                 // BININT2
      case 'J': push_integer(take_signed(4)); break;                                   // BININT
      case 0x8a: push_integer(take_signed(take_unsigned(1))); break;                   // LONG1
      case 'U': case 'C': case 0x8c: push_string(1); break;                            // SHORT_BIN{STRING,BYTES,UNICODE}
      case 'T': case 'B': case 'X': push_string(4); break;                             // BIN{STRING,BYTES,UNICODE}
      case 0x8d: case 0x8e: case 0x96: push_string(8); break;                          // BIN{UNICODE,BYTES}8, BYTEARRAY8
      case ']': case ')': push({.kind = Object::kSequence}); break;                    // EMPTY_LIST, EMPTY_TUPLE
      case '}': push({.kind = Object::kDict}); break;                                  // EMPTY_DICT
      case 't': push({.kind = Object::kSequence, .items = pop_to_mark()}); break;      // TUPLE
      case 0x85: case 0x86: case 0x87:                                                 // TUPLE1, TUPLE2, TUPLE3
        push({.kind = Object::kSequence, .items = pop_many(opcode - 0x84)}); break;
      case 'a': append(pop_many(1), Object::kSequence); break;                         // APPEND
      case 'e': append(pop_to_mark(), Object::kSequence); break;                       // APPENDS
      case 's': append(pop_many(2), Object::kDict); break;                             // SETITEM
      case 'u': append(pop_to_mark(), Object::kDict); break;                           // SETITEMS
      case 'b': append(pop_many(1), Object::kCall); break;                             // BUILD
      case 'q': case 'r': memo_[take_unsigned(opcode == 'q' ? 1 : 4)] = top(); break;  // BINPUT, LONG_BINPUT
      case 0x94: expect(memo_.size() < kMaxPickleObjects, "fewer objects");            // MEMOIZE
        memo_[memo_.size()] = top(); break;
      case 'h': case 'j': recall(take_unsigned(opcode == 'h' ? 1 : 4)); break;         // BINGET, LONG_BINGET
      // clang-format on
      case 'c': {  // GLOBAL
        const std::string_view module = take_line();
        push_global(module, take_line());
        break;
      }
      case 0x93: {  // STACK_GLOBAL
        const std::vector<Object*> names = pop_many(2);
        push_global(as(names[0], Object::kString).text, as(names[1], Object::kString).text);
        break;
      }
      case 'R': {  // REDUCE
        const std::vector<Object*> call = pop_many(2);
        expect(as(call[1], Object::kSequence).items.size() <= 4, "at most 4 arguments");
        push({.kind = Object::kCall, .text = as(call[0], Object::kGlobal).text, .items = call[1]->items});
        break;
      }
      default:
        expect(false, fmt::format("an opcode for plain data, not {:#04x},", opcode));
    }
    return true;
  }

  PickleObject& as(PickleObject* object, PickleObject::Kind kind) const {
    expect(object->kind == kind,
           std::array{"None", "an integer", "a string", "a list or tuple", "a dict", "a function", "an array"}[kind]);
    return *object;
  }
  PickleObject* item(const PickleObject& object, size_t index) const {
    expect(index < object.items.size(), "more items");
    return object.items[index];
  }
  static bool is_call(const PickleObject* object, std::string_view name) {
    return object->kind == PickleObject::kCall && object->text == name;
  }

  /// Returns the contents of a str or bytes object. With protocol 2, Python 3 writes bytes as encode(text, "latin1").
  FileBytes bytes_of(PickleObject* object) const {
    if (!is_call(object, "encode"))
      return {std::as_bytes(std::span(as(object, PickleObject::kString).text)), file_.storage};
    const auto bytes = std::make_shared<ConvertedText>(
        convert_text(as(item(*object, 0), PickleObject::kString).text, "UTF-8", "LATIN1"));
    expect(bytes->is_complete, "Latin-1 text");
    return {std::as_bytes(std::span(bytes->text)), bytes};
  }
  /// Returns a name, which may be a str or a bytes object.
  std::string_view text_of(PickleObject* object) const {
    return as(is_call(object, "encode") ? item(*object, 0) : object, PickleObject::kString).text;
  }

  /// Converts dtype(name, align, copy) with the state (version, byte order, ...).
  ElementType dtype(PickleObject* object) const {
    expect(is_call(object, "dtype"), "a dtype");
    ElementType type = ElementType::from_numpy(text_of(item(*object, 0)));
    type.big_endian = text_of(item(*item(*object, 3), 1)) == ">";
    return type;
  }

  /// Converts a pickled numpy.ndarray. NumPy writes either of two calls, whose `parts` are in different orders:
  ///   _frombuffer   with the arguments (elements, dtype, shape, order)
  ///   _reconstruct  with the state (version, shape, dtype, is Fortran, elements)
  NamedArray ndarray(const std::string& name, const PickleObject& call) const {
    const bool is_frombuffer = call.text == "_frombuffer";
    const PickleObject& parts = is_frombuffer ? call : *item(call, 3);
    NamedArray array{.name = name,
                     .type = dtype(item(parts, is_frombuffer ? 1 : 2)),
                     .fortran_order = is_frombuffer ? text_of(item(parts, 3)) == "F" : item(parts, 3)->integer != 0};
    for (PickleObject* extent : item(parts, is_frombuffer ? 2 : 1)->items)
      array.shape.push_back(as(extent, PickleObject::kInteger).integer);
    expect(array.shape.size() <= 32 && array.size() >= 0, "a possible shape");
    if (array.type.kind != ElementType::kOther)
      array.load = [elements = bytes_of(item(parts, is_frombuffer ? 0 : 4))] { return elements; };
    return array;
  }

  /// Converts a list of strings, or of integers, which may be NumPy's scalar(dtype, element).
  NamedArray list(const std::string& name, const PickleObject& sequence) const {
    if (sequence.items[0]->kind == PickleObject::kString || is_call(sequence.items[0], "encode")) {
      std::vector<std::string_view> strings;
      for (PickleObject* element : sequence.items) strings.push_back(text_of(element));
      return string_array(name, strings, path_);
    }
    const auto numbers = std::make_shared<std::vector<double>>();
    for (PickleObject* element : sequence.items) {
      if (element->kind == PickleObject::kInteger) {
        numbers->push_back(static_cast<double>(element->integer));
        continue;
      }
      if (!is_call(element, "scalar")) return {.name = name, .type = {.other = "Python objects"}};
      const NamedArray scalar{
          .name = name, .type = dtype(item(*element, 0)), .load = [&] { return bytes_of(item(*element, 1)); }};
      expect(scalar.type.is_number(), "a number");
      numbers->push_back(ArrayElements(scalar, path_).number(0));
    }
    return {.name = name,
            .type = {ElementType::kFloat, sizeof(double)},
            .shape = {std::ssize(*numbers)},
            .load = [numbers] {
              return FileBytes{std::as_bytes(std::span(*numbers)), numbers};
            }};
  }

  const FileBytes& file_;
  const std::string& path_;
  std::string_view rest_;
  std::deque<PickleObject> objects_;  // owns all objects, which may form cycles
  std::vector<PickleObject*> stack_;
  std::vector<size_t> marks_;
  std::map<uint64_t, PickleObject*> memo_;
};

}  // namespace

std::vector<NamedArray> parse_pickle(const FileBytes& file, const std::string& path) {
  return Unpickler(file, path).arrays();
}

}  // namespace agon
