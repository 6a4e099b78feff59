#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <string>
#include <vector>

#include "kernels/error.h"

namespace agon {

/// Reports a value from a peer or a checkpoint that is malformed, or contradicts the run's settings.
class InvalidState : public Error {
 public:
  explicit InvalidState(const std::string& message) : Error(ErrorCode::kData, message) {}
};

/// Wraps JSON from a peer or a checkpoint, so that no value can be read without stating what is valid. All methods
/// throw InvalidState, which names the value and its origin.
class UntrustedJson {
 public:
  /// Bounds counters, so that they are exact as doubles and can be added without overflow.
  static constexpr int64_t kMaxCount = int64_t{1} << 53;

  /// Wraps `value`. `origin` names it in messages, as in "the server's run manifest".
  UntrustedJson(nlohmann::json value, std::string origin = "the saved state");
  /// Parses `text`, with a limit on its nesting.
  static UntrustedJson parse(const std::string& text, std::string origin);
  /// Returns `value` with NaN and infinity, which JSON lacks, as strings that number() and unchecked() convert back.
  static nlohmann::json encode_non_finite(nlohmann::json value);

  /// Returns whether this is an object with the member `key`.
  bool contains(const std::string& key) const;
  /// Returns a member of an object.
  UntrustedJson at(const std::string& key) const;
  /// Returns all members of an object.
  std::map<std::string, UntrustedJson> members() const;
  /// Returns the elements of an array that has `min` to `max` of them.
  std::vector<UntrustedJson> list(int64_t min, int64_t max) const;
  /// Returns the elements of an array that has exactly `size` of them.
  std::vector<UntrustedJson> list(int64_t size) const { return list(size, size); }

  /// Returns an integer in [min, max].
  int64_t integer(int64_t min, int64_t max) const;
  /// Returns an integer in [0, kMaxCount].
  int64_t count() const { return integer(0, kMaxCount); }
  /// Returns a finite number in [min, max].
  double number(double min, double max) const;
  /// Returns any number, including infinity and NaN (null). Do not use the result as an index, size or loop bound.
  double number() const;
  /// Returns a boolean.
  bool flag() const;
  /// Returns a string of at most `max_bytes` bytes, with its control characters other than newlines replaced.
  std::string text(size_t max_bytes) const;
  /// Returns an array of `size` integers in [min, max].
  std::vector<int64_t> integers(int64_t size, int64_t min, int64_t max) const;
  /// Returns an array of `size` results of number().
  std::vector<double> numbers(int64_t size) const;
  /// Returns an array of distinct IDs from 0 to `workers` - 1.
  std::vector<int64_t> worker_ids(int64_t workers) const;
  /// Returns the length of an array.
  int64_t size() const;
  /// Returns the JSON value without validating it. Do not use the result as an index, size or loop bound.
  nlohmann::json unchecked() const;

  /// Throws InvalidState, saying that this value is not what was `expected`.
  [[noreturn]] void reject(const std::string& expected) const;

 private:
  UntrustedJson child(const nlohmann::json& value, const std::string& name) const;

  std::shared_ptr<const nlohmann::json> value_;  // shares ownership of the whole document
  std::string origin_;
  std::string path_;  // from the root, as in "/workers/3"
};

}  // namespace agon
