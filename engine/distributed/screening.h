#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <utility>
#include <vector>

namespace agon {

/// Records on the server which messages it has dropped because they were invalid, as with a NaN.
///
/// A dropped message does not prove that its sender is at fault: a worker may send NaN because of a model that it has
/// received. Values that are valid but wrong are not detected.
class Screening {
 public:
  /// Creates an empty record. `sites` [N] names each worker's site.
  explicit Screening(std::vector<std::string> sites) : sites_(std::move(sites)) {}

  /// Describes dropped messages.
  struct Incident {
    int64_t worker;
    std::string detail;  ///< continues the sentence "this site ..."
  };
  /// Records that a message of `worker` was dropped. `subject` names it, as in "feedback".
  void record_drop(int64_t worker, const std::string& subject);
  /// Returns the incidents since the last call. Only the 1st, 10th, 100th, ... drop per worker and subject is reported.
  std::vector<Incident> take_incidents() { return std::exchange(incidents_, {}); }

  /// Returns the name of the site of `worker`.
  const std::string& site_of(int64_t worker) const { return sites_.at(worker); }

 private:
  const std::vector<std::string> sites_;
  std::map<std::pair<int64_t, std::string>, int64_t> counts_;  // by worker and subject
  std::vector<Incident> incidents_;
};

}  // namespace agon
