// A linear probe on pretrained features (Alain and Bengio 2016), by linear discriminant analysis.
#include <numeric>

#include "algorithms/linalg/linalg.h"
#include "algorithms/metrics/extractor.h"
#include "tools/audit/utility.h"

namespace agon {
namespace {

struct LabeledFeatures {
  linalg::MatrixXd x;  // [count, features]
  std::vector<int32_t> y;
};

/// Returns the features of up to `count` random images of `data`.
LabeledFeatures labeled_features(FeatureExtractor& extractor, const Dataset& data, int64_t count, bool are_real) {
  std::vector<int32_t> indices(data.count());
  std::iota(indices.begin(), indices.end(), 0);
  HostRandom(0, RandomStream::kEvaluation).shuffle(indices);
  indices.resize(std::min(count, data.count()));
  const FeatureExtractor::Output found =
      are_real ? extractor.extract_cached(data, indices) : extractor.extract(data, indices);
  for (int32_t& index : indices) index = data.labels()[index];
  return {Eigen::Map<const linalg::RowMatrixXf>(found.features.data(), found.count, found.width).cast<double>(),
          indices};
}

/// Fits a linear discriminant to `train`, and returns its accuracy on `test`. Each test image is assigned to the class
/// whose mean is nearest in the Mahalanobis distance.
Accuracy discriminant_accuracy(LabeledFeatures train, const LabeledFeatures& test, int64_t classes) {
  linalg::MatrixXd means = linalg::MatrixXd::Zero(classes, train.x.cols());
  std::vector<double> counts(classes);
  for (size_t i = 0; i < train.y.size(); ++i)
    means.row(train.y[i]) += (train.x.row(i) - means.row(train.y[i])) / ++counts[train.y[i]];
  // Compute the within-class scatter matrix, and shrink it toward a multiple of the identity.
  for (size_t i = 0; i < train.y.size(); ++i) train.x.row(i) -= means.row(train.y[i]);
  linalg::MatrixXd within = linalg::matmul_tn(train.x, train.x);
  within.diagonal().array() += within.diagonal().mean() + 1e-9;
  const linalg::MatrixXd weights = linalg::matmul(linalg::inverse_spd(within), means.transpose());
  linalg::MatrixXd scores = linalg::matmul(test.x, weights);
  // Subtract each class's bias. A class without training images is never predicted.
  for (int64_t c = 0; c < classes; ++c)
    scores.col(c).array() -= counts[c] > 0 ? means.row(c).dot(weights.col(c)) / 2 : INFINITY;
  std::vector<int32_t> predictions(test.y.size());
  for (size_t i = 0; i < predictions.size(); ++i) scores.row(i).maxCoeff(&predictions[i]);
  return accuracy_of(predictions, test.y, classes);
}

}  // namespace

Probe measure_probe(FeatureExtractor& extractor, const Dataset& samples, const Dataset& train, const Dataset& test) {
  extractor.set_image_shape({train.height(), train.width(), train.channels()});
  const int64_t count = std::min({Probe::kMaxImages, samples.count(), train.count()});
  const int64_t classes = std::max({samples.classes(), train.classes(), test.classes()});
  const LabeledFeatures held_out = labeled_features(extractor, test, Probe::kMaxImages, /*are_real=*/true);
  return {discriminant_accuracy(labeled_features(extractor, train, count, /*are_real=*/true), held_out, classes),
          discriminant_accuracy(labeled_features(extractor, samples, count, /*are_real=*/false), held_out, classes)};
}

}  // namespace agon
