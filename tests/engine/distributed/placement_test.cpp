// Tests the assignment of workers to ranks.

#include <gtest/gtest.h>

#include "engine/distributed/membership.h"
#include "engine/distributed/placement.h"
#include "tests/support/refused.h"

namespace agon {
namespace placement_test {

struct Row {
  int64_t workers;
  int processes;
  std::vector<int> worker;  ///< expected rank of each worker
};

TEST(Placement, SpreadsWorkersEvenly) {
  for (const Row& row : std::vector<Row>{{3, 1, {0, 0, 0}},
                                         {5, 2, {0, 0, 0, 1, 1}},
                                         {5, 3, {0, 0, 1, 1, 2}},
                                         {5, 5, {0, 1, 2, 3, 4}},
                                         {5, 6, {1, 2, 3, 4, 5}},
                                         {1, 2, {1}}}) {
    const Placement placement = place_evenly(row.workers, row.processes);
    EXPECT_EQ(placement.worker, row.worker) << row.workers << " workers, " << row.processes << " processes";
  }
}

TEST(Placement, FollowsTheListedRanks) {
  EXPECT_EQ(place_listed({2, 0, 1, 2}, 4, 3).worker, (std::vector<int>{2, 0, 1, 2}));
  EXPECT_EQ(place_listed({2, 0, 1, 2}, 4, 1).worker, (std::vector<int>{0, 0, 0, 0}))
      << "a single process runs all workers";
  expect_refused({{"too few",
                   [] {
                     place_listed({0, 1}, 3, 2);
                   },
                   "lists 2 ranks, expected one for each of 3", ErrorCode::kUsage},
                  {"no such rank",
                   [] {
                     place_listed({0, 1, 2}, 3, 2);
                   },
                   "has rank 2, but 2 processes", ErrorCode::kUsage},
                  {"negative",
                   [] {
                     place_listed({0, 1, -1}, 3, 2);
                   },
                   "has rank -1", ErrorCode::kUsage},
                  {"idle",
                   [] {
                     place_listed({0, 2, 2}, 3, 3);
                   },
                   "assigns no worker to rank 1", ErrorCode::kUsage}});
}

TEST(Placement, RejectsIdleProcesses) {
  expect_refused({{"more processes than participants", [] { place_evenly(5, 7); }, "at most 6", ErrorCode::kUsage}});
}

}  // namespace placement_test
}  // namespace agon
