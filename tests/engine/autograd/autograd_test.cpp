// Compares values, gradients and second derivatives with PyTorch (autograd_check.py).
#include <gtest/gtest.h>

#include <fstream>
#include <nlohmann/json.hpp>

#include "engine/engine.h"
#include "tests/support/data_files.h"
#include "tests/support/devices.h"
#include "tests/support/python.h"

namespace agon {
namespace autograd_test {

using enum Dim;
constexpr Shape kImage{4, 5, 2};

/// Returns the elements of the second worker.
std::vector<float> second_half(const Value& x) {
  const std::vector<float> all = x.to_host(MemoryFormat::kChannelsFirst);
  return {all.begin() + std::ssize(all) / 2, all.end()};
}

TEST(Autograd, EqualsPyTorch) {
  const ScratchFolder folder;
  World world(test_device(), /*workers=*/2, /*seed=*/1);
  std::map<char, Model> models;
  const auto file = [&](char name, const std::string& suffix = "") {
    return folder / (name + suffix + ".safetensors");
  };
  const auto add = [&](char name, const std::vector<Network::Input>& inputs, const std::string& layers) {
    const Model model = world.worker_model(make_network({name}, inputs, {layers}, {.twice_differentiable = true}),
                                           {.optimizer = {OptimizerKind::kSgd, 1}, .init = Init::kTorch});
    model.save(file(name));
    return models.emplace(name, model).first->second;
  };
  const Model f =
      add('f', {{"a", kImage}},
          "conv2d 3 kernel_size=3 padding=1 bias=false spectral_norm=true; batch_norm; tanh; conv2d 2 kernel_size=1");
  const Model g =
      add('g', {{"a", kImage}}, "reflection_pad2d 1; conv2d 2 kernel_size=3 bias=false; instance_norm; prelu");
  const Model h = add('h', {{"a", kImage}}, "conv2d 3 kernel_size=1; leaky_relu 0.2; conv2d 1 kernel_size=2");
  const Model n = add('n', {{"a", kImage}}, "conv2d 2 kernel_size=2 bias=false; batch_norm; elu");
  const Model d = add('d', {{"a", kImage}, {"b", kImage}},
                      "cat inputs=a,b; conv2d 2 kernel_size=3 name=conv; silu output=true; flatten; class_embedding 3 "
                      "name=table; linear 1 name=head");
  const Value labels = world.broadcast(world.from_host(3, {.channels = 3}, {0, 0, 1, 1, 0, 0, 0, 1, 0}).argmax());
  world.next_iteration();
  const Value x = world.randn(3, kImage, Place::kWorkers), y = rand_like(x) * 0.8 + 0.1;

  // Differentiates a random projection of `result`, plus the norm of its gradient if `twice`, and steps `trained`.
  nlohmann::json rows;
  const auto row = [&](const char* torch, const Value& result, const std::string& trained = "", bool twice = true) {
    SCOPED_TRACE(torch);
    const Value weights = randn_like(result);
    Value loss = (result * weights).sum() + (x * y).mean();
    if (twice) loss = loss + grad(loss, x).square().mean();
    nlohmann::json entry{{"torch", torch}, {"twice", twice}, {"models", trained}};
    for (const auto& [name, value] : std::map<std::string, Value>{{"x", x},
                                                                  {"y", y},
                                                                  {"weights", weights},
                                                                  {"result", result},
                                                                  {"dx", grad(loss, x)},
                                                                  {"dy", grad(loss, y)}})
      entry[name] = second_half(value);
    std::vector<Model> list;
    for (const char name : trained) list.push_back(models.at(name));
    if (!list.empty()) step(list, loss);
    for (const char name : trained) models.at(name).save(file(name, std::to_string(rows.size())), /*worker=*/1);
    for (const auto& [name, model] : models) model.load(file(name));
    rows.push_back(entry);
  };
  const auto once = [&](const char* torch, const Value& result, const std::string& trained = "") {
    row(torch, result, trained, false);
  };

  row("(2 - x) * (y + 1) / 3 - y / (x * x + 1) + 2 / y", (2 - x) * (y + 1) / 3 - y / (x * x + 1) + 2 / y);
  row("x.exp() + x.tanh() * x.sigmoid() + F.softplus(x) * x.relu()",
      x.exp() + x.tanh() * x.sigmoid() + x.softplus() * x.relu());
  row("(x.abs() + y).log() + (x.square() + y).sqrt()", (x.abs() + y).log() + (x.square() + y).sqrt());
  row("x ** 3 + y ** -2 + x.abs() ** 2.5 + x ** 0", x.pow(3) + y.pow(-2) + x.abs().pow(2.5) + x.pow(0));
  row("x.clamp(-0.5, 0.7) * x * (y > 0.4) + (x < 0.1)", x.clamp(-0.5, 0.7) * x * (y > 0.4) + (x < 0.1));
  row("x.sum((0, 3), True) * y.mean(1, True) / x.var() + x.mean()",
      x.sum({kBatch, kWidth}) * y.mean({kChannels}) / x.var() + x.mean());
  row("x.flatten(1).norm(dim=1)", x.norm(kPerSample));
  once("(0 * x).norm() + x", (0 * x).norm() + x);
  row("x.softmax(1) * (x * y).log_softmax(1)", x.softmax() * (x * y).log_softmax());
  row("torch.cat([x[:, 1:], y, x], 1)[1:, :, :, 2:4].square()",
      cat({x.narrow(kChannels, 1, 1), y, x}, kChannels).narrow(kBatch, 1, 2).narrow(kWidth, 2, 2).square());
  row("x.reshape(2, 5, 3, 4).transpose(1, 2).exp()", x.reshape(2, {3, 4, 5}).transpose(kChannels, kHeight).exp());
  row("x.mean(2, True).expand(3, 2, 7, 5).square()", x.mean({kHeight}).expand(3, {7, 5, 2}).square());
  row("x.amax((0, 2), True).exp() * x.max()", x.max({kBatch, kHeight}).exp() * x.max());
  row("x * x.detach()", x * x.detach());

  for (const double target : {0., 0.9, 1.})
    once(fmt::format("F.binary_cross_entropy_with_logits(40 * x, 0 * x + {})", target).c_str(),
         bce_with_logits(40 * x, target));
  once("F.binary_cross_entropy_with_logits(x, y)", bce_with_logits(x, y));
  once("(1 - x).relu().mean() + 2 * (1 + x).relu().mean()", hinge_loss(x, 1) + 2 * hinge_loss(x, -1));
  row("F.cross_entropy(x, y)", cross_entropy(x, y));
  once("F.cross_entropy(1e4 * x.flatten(1)[:, :3], labels)",
       cross_entropy(1e4 * x.reshape(3, {.channels = 40}).narrow(kChannels, 0, 3), labels));
  row("F.l1_loss(x, y) + F.mse_loss(x, y) * (x - 1).square().mean()", l1_loss(x, y) + mse_loss(x, y) * mse_loss(x, 1));

  once("f(x)", f(x), "f");  // the fused step
  once("h(g(f(x)))", h(g(f(x))), "fh");
  once("f(g(f(x)))", f(g(f(x))), "fg");
  row("h(g(f(f(x) * y)))", h(g(f(f(x) * y))), "fgh");
  row("h(x) * h(x + y)", h(x) * h(x + y), "h");
  row("d(y, g(x), labels)[0]", d(y, g(x), labels), "dg");
  row("d(x, x * y, labels)[1]", d.outputs({x, x * y, labels})[1], "d");
  const std::vector<Value> both = n.each({x, y});
  row("n(x) * n(y).exp()", both[0] * both[1].exp(), "n");
  f.eval();
  const Value before = f(g(x));
  f.train();
  once("__import__('copy').deepcopy(f).eval()(g(x)) + f(5 * y)", before + f(5 * y), "g");

  // The unusual terms of PyTorch-GAN's models; see tools/experiments/reports/own-loops.md.
  once("(grad(h(x), x).flatten(1).norm(dim=1) - 1).square().mean()", gradient_penalty(h(x), x, 1), "h");  // WGAN-GP
  once("(grad(h(x).sigmoid(), x).norm(dim=1) - 1).square().mean() * y.std()",
       mse_loss(grad(h(x).sigmoid(), x).norm({kChannels}), 1) * y.var().sqrt(), "h");                      // DRAGAN
  once("grad(h(x), x).square().sum((1, 2, 3)) ** 3", grad(h(x), x).square().sum(kPerSample).pow(3), "h");  // WGAN-div
  once("((-h(x)).exp().sum() + 1e-8).log()", ((-h(x)).exp().sum() + 1e-8).log(), "h");  // Softmax GAN
  once("F.softplus(h(y).mean(0, True) - h(x)).mean()", bce_with_logits(h(x) - h(y).mean({kBatch}), 1),
       "h");                                                                 // relativistic
  const Value unit = (x / x.norm(kPerSample)).reshape(3, {.channels = 40});  // EBGAN
  row("F.normalize(x.flatten(1)) @ F.normalize(x.flatten(1)).T",
      (unit * unit.transpose(kBatch, kHeight)).sum({kChannels}));
  const std::vector<Dim> pixels{kHeight, kWidth};  // MUNIT's AdaIN
  row("F.instance_norm(x) * y.mean((2, 3), True)",
      (x - x.mean(pixels)) / (x.var(pixels, 0) + 1e-5).sqrt() * y.mean(pixels));
  once("grad(g(x) * y, x).flatten(1).norm(dim=1)", grad(g(x) * y, x).norm(kPerSample), "g");  // StyleGAN2's path length

  std::ofstream(folder / "rows.json") << rows;
  const int code = run_python("engine/autograd/autograd_check.py", {folder / ""});
  if (code == kMissingPackages) GTEST_SKIP() << "no Python with PyTorch here";
  EXPECT_EQ(code, 0);
}

}  // namespace autograd_test
}  // namespace agon
