// The strings that select an enumerator in settings.
#pragma once

#include "algorithms/core/context.h"
#include "engine/config/settings.h"
#include "engine/distributed/compression.h"

namespace agon {

/// Lists the values of run.precision.
inline constexpr Choice<Precision> kPrecisionChoices[] = {
    {"fp32", Precision::kFp32}, {"tf32", Precision::kTf32}, {"bf16", Precision::kBf16}};

/// Lists the values of world.server.
inline constexpr Choice<ServerPlacement> kServerChoices[] = {
    {"auto", ServerPlacement::kAuto}, {"shared", ServerPlacement::kShared}, {"alone", ServerPlacement::kAlone}};

/// Says where the masks of samples come from.
enum class MaskSource { kGenerate, kSegment, kCondition };

/// Lists the values of gan.masks.
inline constexpr Choice<MaskSource> kMaskChoices[] = {
    {"generate", MaskSource::kGenerate}, {"segment", MaskSource::kSegment}, {"condition", MaskSource::kCondition}};

/// Lists the values of generator.init and discriminator.init.
inline constexpr Choice<Init> kInitChoices[] = {
    {"glorot", Init::kGlorot}, {"torch", Init::kTorch}, {"normal", Init::kNormal}};

/// Lists the values of generator.optimizer and discriminator.optimizer.
inline constexpr Choice<OptimizerKind> kOptimizerChoices[] = {
    {"adam", OptimizerKind::kAdam}, {"sgd", OptimizerKind::kSgd}, {"rmsprop", OptimizerKind::kRmsProp}};

/// Lists the values of generator.schedule and discriminator.schedule.
inline constexpr Choice<LrSchedule::Kind> kLrScheduleChoices[] = {{"constant", LrSchedule::Kind::kConstant},
                                                                  {"linear", LrSchedule::Kind::kLinear},
                                                                  {"cosine", LrSchedule::Kind::kCosine}};

/// Lists the values of sim.kind.
inline constexpr Choice<LinkSimulator::Kind> kSimChoices[] = {{"links", LinkSimulator::Kind::kLinks},
                                                              {"cell", LinkSimulator::Kind::kCell}};

/// Lists the values of algorithm.swap.
inline constexpr Choice<SwapKind> kSwapChoices[] = {{"derangement", SwapKind::kDerangement},
                                                    {"pairwise", SwapKind::kPairwise},
                                                    {"ring", SwapKind::kRing},
                                                    {"uniform", SwapKind::kUniform}};

/// Lists the values of algorithm.swap_optimizer_state.
inline constexpr Choice<OptimizerState> kSwapOptimizerStateChoices[] = {
    {"keep", OptimizerState::kKeep}, {"transfer", OptimizerState::kTransfer}, {"reset", OptimizerState::kReset}};

/// Lists the values of algorithm.optimizer_state. State that is transferred in a round is averaged with the weights.
inline constexpr Choice<OptimizerState> kRoundOptimizerStateChoices[] = {
    {"keep", OptimizerState::kKeep}, {"average", OptimizerState::kTransfer}, {"reset", OptimizerState::kReset}};

/// Lists the values of algorithm.compress_batches.
inline constexpr Choice<Compression::Kind> kBatchCompressionChoices[] = {
    {"none", Compression::Kind::kNone}, {"bf16", Compression::Kind::kBf16}, {"int8", Compression::Kind::kInt8}};

/// Lists the values of algorithm.compress_feedback.
inline constexpr Choice<Compression::Kind> kCompressionChoices[] = {{"none", Compression::Kind::kNone},
                                                                    {"bf16", Compression::Kind::kBf16},
                                                                    {"int8", Compression::Kind::kInt8},
                                                                    {"top-k", Compression::Kind::kTopK}};

/// Lists the values of algorithm.aggregation.
inline constexpr Choice<Aggregation::Rule> kAggregationChoices[] = {{"mean", Aggregation::Rule::kMean},
                                                                    {"median", Aggregation::Rule::kMedian},
                                                                    {"trimmed-mean", Aggregation::Rule::kTrimmedMean},
                                                                    {"krum", Aggregation::Rule::kKrum}};

}  // namespace agon
