// A recursive-descent parser for the PTX that nvcc emits.
#include "tests/kernels/ptx/parser.h"

#include <algorithm>
#include <cctype>
#include <charconv>

#include "tests/kernels/ptx/error.h"

namespace ptx {
namespace {

bool is_word_character(char c) {
  return std::isalnum(static_cast<unsigned char>(c)) || c == '_' || c == '$' || c == '%' || c == '.' || c == '-';
}

bool is_state_space(std::string_view token) {
  return token == ".reg" || token == ".param" || token == ".local" || token == ".shared" || token == ".global" ||
         token == ".const";
}

class Parser {
 public:
  explicit Parser(std::string_view text) : text_(text) { next(); }

  Module module() {
    Module result;
    while (!token_.empty() && token_ != ".section") {  // sections hold debug information and come last
      if (token_ == ".version" || token_ == ".target" || token_ == ".address_size" || token_ == ".file") {
        skip_line();
      } else if (token_ == ".visible" || token_ == ".weak" || token_ == ".extern") {
        next();
      } else if (token_ == ".entry" || token_ == ".func") {
        function(result);
      } else {
        const Declaration variable = declaration();
        result.variables[variable.name] = variable;
        skip_past(";");  // with the initializer, if any
      }
    }
    return result;
  }

 private:
  void function(Module& module) {
    Function result;
    result.is_entry = next() == ".entry";
    result.results = parameters();
    const std::string_view name = word();
    result.parameters = parameters();
    while (!accept("{")) {
      if (accept(";")) return;  // a prototype
      if (accept(".maxntid")) {
        for (result.max_threads = number(); accept(",");) result.max_threads *= number();
      } else if (accept(".minnctapersm") || accept(".maxnreg")) {
        number();
      } else {
        unexpected("the body of a function");
      }
    }
    body(result);
    module.functions[name] = std::move(result);
  }

  std::vector<Declaration> parameters() {
    std::vector<Declaration> list;
    if (!accept("(") || accept(")")) return list;
    do list.push_back(declaration());
    while (accept(","));
    expect(")");
    return list;
  }

  void body(Function& function) {
    while (!accept("}")) {
      if (accept("{")) {
        body(function);
      } else if (token_ == ".loc") {
        skip_line();
      } else if (token_ == ".pragma") {
        skip_past(";");
      } else if (is_state_space(token_)) {
        Declaration declared = declaration();
        for (function.body.emplace_back(declared); accept(","); function.body.emplace_back(declared))
          declared.name = word();
        expect(";");
      } else if (text_.substr(position_).starts_with(':')) {
        function.body.emplace_back(Label{word()});
        expect(":");
      } else {
        function.body.emplace_back(statement());
      }
    }
  }

  Declaration declaration() {
    if (!is_state_space(token_)) unexpected("a declaration");
    Declaration result{.space = next()};
    if (accept(".align")) result.alignment = number();
    const std::string_view type = word();
    result.bytes = type == ".pred" ? 1 : static_cast<uint32_t>(parse_literal(type.substr(2)) / 8);
    if (result.alignment == 0) result.alignment = result.bytes;
    while (token_.starts_with('.'))  // `.ptr .global .align 4` describes what a parameter points to
      if (next() == ".align") number();
    result.name = word();
    if (accept("<")) skip_past(">");
    while (accept("[")) {
      result.bytes *= token_ == "]" ? 0 : number();
      expect("]");
    }
    return result;
  }

  Statement statement() {
    Statement result;
    const char* const begin = token_.data();
    if (accept("@")) {
      result.negated = accept("!");
      result.guard = word();
    }
    result.opcode = word();
    if (token_ != ";") {
      do result.operands.push_back(operand());
      while (accept(","));
    }
    result.text = {begin, token_.data()};
    expect(";");
    return result;
  }

  Operand operand() {
    Operand result;
    if (token_ == "{" || token_ == "(") {
      const std::string_view closing = next() == "{" ? "}" : ")";
      for (; !accept(closing); accept(",")) result.elements.push_back(word());
      return result;
    }
    const bool is_address = accept("[");
    do result.elements.push_back(word());
    while (accept("|"));
    if (accept("+")) result.offset = static_cast<int64_t>(parse_literal(word()));
    if (is_address) expect("]");
    return result;
  }

  /// Returns the current token and reads the next: a word, a punctuation character, or nothing at the end.
  std::string_view next() {
    for (;;) {
      position_ = std::min(text_.find_first_not_of(" \t\r\n", position_), text_.size());
      if (!text_.substr(position_).starts_with("//")) break;
      position_ = text_.find('\n', position_);
    }
    const size_t begin = position_;
    while (position_ < text_.size()) {
      if (is_word_character(text_[position_]))
        ++position_;
      else if (text_.substr(position_).starts_with("::"))  // as in `ld.shared::cta`
        position_ += 2;
      else
        break;
    }
    if (position_ == begin && position_ < text_.size()) ++position_;
    return std::exchange(token_, text_.substr(begin, position_ - begin));
  }
  bool accept(std::string_view token) {
    if (token_ != token) return false;
    next();
    return true;
  }
  void expect(std::string_view token) {
    if (!accept(token)) unexpected(fmt::format("\"{}\"", token));
  }
  std::string_view word() {
    if (token_.empty() || !is_word_character(token_[0])) unexpected("a name or a number");
    return next();
  }
  uint32_t number() { return static_cast<uint32_t>(parse_literal(word())); }
  void skip_past(std::string_view token) {
    while (!token_.empty() && token_ != token) next();
    expect(token);
  }
  void skip_line() {
    position_ = text_.find('\n', position_);
    next();
  }
  [[noreturn]] void unexpected(std::string_view expected) const {
    fail("unsupported syntax in line {} of the PTX: expected {}, found \"{}\"; extend tests/kernels/ptx/parser.cpp",
         1 + std::count(text_.data(), token_.data(), '\n'), expected, token_);
  }

  std::string_view text_;
  std::string_view token_;
  size_t position_ = 0;  // just behind token_
};

}  // namespace

Module parse(std::string_view text) { return Parser(text).module(); }

uint64_t parse_literal(std::string_view text) {
  if (text.starts_with('-')) return -parse_literal(text.substr(1));
  std::string_view digits = text.ends_with('U') ? text.substr(0, text.size() - 1) : text;
  const bool hexadecimal = digits.size() > 2 && digits[0] == '0' && std::isalpha(static_cast<unsigned char>(digits[1]));
  if (hexadecimal) digits.remove_prefix(2);
  uint64_t value = 0;
  const auto [end, error] = std::from_chars(digits.begin(), digits.end(), value, hexadecimal ? 16 : 10);
  if (error != std::errc() || end != digits.end()) fail("expected a number in the PTX, found \"{}\"", text);
  return value;
}

}  // namespace ptx
