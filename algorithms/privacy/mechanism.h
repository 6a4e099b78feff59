// The Gaussian mechanism: the only way from private records to anything that leaves a site.
//
//   summary = add_noise(request, sum over records of bound(features(read(record, request))))
//
// A record's term depends on that record and the request alone, and is bounded after it has been computed. So adding or
// removing a record changes the sum by a known amount, whatever the readers and the features do with it.
#pragma once

#include "algorithms/privacy/data_summary.h"
#include "algorithms/privacy/records.h"

namespace agon {

/// Holds the exact sums of a site's records. Nothing in it may leave the site, except through add_noise().
struct RecordSums {
  static constexpr double kUnit = 0x1p-32;

  /// Holds multiples of kUnit in the order of SummaryLayout. A record adds at most the L2 norm 1 to each statistic.
  std::vector<int64_t> values;
  int64_t records = 0;         ///< that have contributed
  int64_t images = 0;          ///< in them
  int64_t uniform_images = 0;  ///< whose values cover less than a twelfth of the window
  LeftOut left_out;
  bool splits_patients = false;  ///< a PatientID of DICOM occurs in several records
};

/// Reads and adds up `records`, in parallel. A file or a row that does not fit `request` contributes zero.
RecordSums sum_records(const Request& request, const Records& records);

/// Returns `summary`, which has its request, site and aggregation, with the number of records and the values of `sums`
/// plus noise. In secure aggregation, the caller must still add the masks.
DataSummary add_noise(DataSummary summary, const RecordSums& sums);

}  // namespace agon
