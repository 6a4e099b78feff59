// Draws Lipizzaner's dashboard. dashboard.cpp writes its elements and its data.
// Frames are [[epoch, {cell: value}], ...], sorted by epoch. The values are numbers, lists of numbers, or Base64.
"use strict";
(() => {
  const frameAt = (frames, epoch) => frames.filter(frame => frame[0] <= epoch).pop();
  const pointsOf = (frames, cell) => frames.filter(frame => cell in frame[1]).map(frame => [frame[0], frame[1][cell]]);
  const range = values => values.reduce(([min, max], v) => [Math.min(min, v), Math.max(max, v)], [Infinity, -Infinity]);

  // Returns a new element. Strings among its children become text, never markup.
  const creator = namespace => (tag, attributes, ...children) => {
    const element = document.createElementNS(namespace, tag);
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.append(...children);
    return element;
  };
  const html = creator("http://www.w3.org/1999/xhtml"), svg = creator("http://www.w3.org/2000/svg");
  const caption = (title, note) => [title, html("span", {}, note)];

  // Returns a formatter with enough digits to tell the values in [min, max] apart.
  function formatter([min, max]) {
    const extra = max > min ? Math.floor(Math.log10(Math.max(-min, max) / (max - min))) : 0;
    return value => String(Number(value.toPrecision(3 + Math.min(Math.max(extra, 0), 5))));
  }

  // Returns a line chart over the epochs [first, last], with a cursor at `epoch`. A line is {name, points}.
  function chart(key, title, note, lines, [first, last], epoch) {
    const values = lines.flatMap(line => line.points.map(point => point[1]));
    if (!values.length) return "";
    const [min, max] = range(values), format = formatter([min, max]);
    const ticks = max > min ? [min, min / 2 + max / 2, max] : [min];
    const left = 14 + 7 * Math.max(...ticks.map(tick => format(tick).length));
    const fraction = (value, low, high) => high > low ? (value - low) / (high - low) : 0.5;
    const x = value => (left + (365 - left) * fraction(value, first, last)).toFixed(1);
    const y = value => (150 - 140 * fraction(value, min, max)).toFixed(1);
    const plot = svg("svg", {viewBox: "0 0 380 190"}), legend = html("div", {class: "legend"});
    for (const tick of ticks)
      plot.append(svg("path", {class: "grid", d: `M${left} ${y(tick)}H365`}),
                  svg("text", {class: "y", x: left - 6, y: y(tick), dy: 4}, format(tick)));
    for (const tick of [first, last]) plot.append(svg("text", {class: "x", x: x(tick), y: 170}, tick));
    plot.append(svg("text", {class: "x", x: (left + 365) / 2, y: 184}, "epochs"),
                svg("path", {class: "cursor", d: `M${x(epoch)} 4V156`}));
    lines.forEach(({name, points}, i) => {
      const now = frameAt(points, epoch), color = {class: `c${i % 8}`};
      const path = svg("path", {d: "M" + points.map(point => `${x(point[0])} ${y(point[1])}`).join("L")});
      plot.append(svg("g", color, path, now ? svg("circle", {cx: x(now[0]), cy: y(now[1]), r: 3}) : ""));
      legend.append(html("span", color, html("b", {}, `${name}: ${now ? format(now[1]) : "–"}`)));
    });
    return html("figure", {"data-key": key}, html("figcaption", {}, ...caption(title, note)), plot, legend);
  }

  // Returns one line for each cell that was ever in the mixture of `cell`.
  function mixtureLines(data, cell) {
    const lines = new Map(), members = new Map(pointsOf(data.members, cell));
    for (const [epoch, weights] of pointsOf(data.weights, cell))
      weights.forEach((weight, i) => {
        const member = members.get(epoch)[i];
        if (!lines.has(member)) lines.set(member, {name: `cell ${member}`, points: []});
        lines.get(member).points.push([epoch, weight]);
      });
    return [...lines.values()];
  }

  function mount(root) {
    const find = selector => root.querySelector(selector);
    const data = JSON.parse(root.dataset.grid);
    const allFrames = [...data.metrics.flatMap(metric => metric.frames), ...data.samples];
    const epochs = [...new Set(allFrames.map(frame => frame[0]))].sort((a, b) => a - b), last = epochs[epochs.length - 1];
    const slider = find("input"), menu = find("select"), grid = find(".cells");

    const selection = {cell: 0, epoch: last, metric: null};
    function select(change) {
      Object.assign(selection, change);
      draw();
    }

    function drawHeatMap(metric, epoch) {
      const [measured, values] = frameAt(metric.frames, epoch) ?? [null, {}];
      const [min, max] = range([...grid.children].flatMap((_, cell) => values[cell] ?? [])), format = formatter([min, max]);
      const note = measured === null ? "not measured yet" :
          `epoch ${measured}, a stronger color is ${metric.ascending ? "higher" : "lower"}`;
      find(".heat-map figcaption").replaceChildren(...caption(metric.title, note));
      [...grid.children].forEach((button, cell) => {
        const value = values[cell], fraction = max > min ? (value - min) / (max - min) : 0.5;
        const percent = cell in values ? 5 + 65 * (metric.ascending ? fraction : 1 - fraction) : 0;
        button.style.background = `color-mix(in srgb, var(--c2) ${percent}%, transparent)`;
        button.replaceChildren(html("span", {}, cell in values ? format(value) : "–"), html("small", {}, `cell ${cell}`));
        button.setAttribute("aria-pressed", cell === selection.cell);
      });
    }

    function drawCell(cell, epoch) {
      const sample = frameAt(pointsOf(data.samples, cell), epoch);
      const note = sample ? `epoch ${sample[0]}` : "none up to this epoch";
      find(".cell-samples figcaption").replaceChildren(...caption(`Samples of cell ${cell}`, note));
      find("img").hidden = !sample;
      if (sample) find("img").src = "data:image/png;base64," + sample[1];
      const span = [epochs[0], last];
      const charts = data.metrics.map(({key, title, note, frames}) =>
          chart(key, title, note, [{name: `cell ${cell}`, points: pointsOf(frames, cell)}], span, epoch));
      charts.push(chart("mixture", "Mixture weights", "of the neighborhood's generators", mixtureLines(data, cell), span, epoch));
      find(".selection").textContent = `Cell ${cell}`;
      find(".history").replaceChildren(...charts);
    }

    function draw() {
      const index = Math.max(0, epochs.filter(epoch => epoch <= selection.epoch).length - 1);
      const metric = data.metrics.find(metric => metric.key === selection.metric) ?? data.metrics[0];
      slider.value = index;
      slider.setAttribute("aria-valuetext", epochs[index]);
      find("output").value = epochs[index];
      menu.value = metric.key;
      drawHeatMap(metric, epochs[index]);
      drawCell(selection.cell, epochs[index]);
    }

    slider.max = epochs.length - 1;
    slider.autocomplete = menu.autocomplete = "off";  // Otherwise browsers restore their own values after a reload.
    slider.oninput = () => select({epoch: epochs[slider.value]});
    menu.append(...data.metrics.map(metric => new Option(metric.title, metric.key)));
    menu.onchange = () => select({metric: menu.value});
    grid.style.gridTemplateColumns = `repeat(${data.columns}, 1fr)`;
    if (data.columns > 5) grid.style.fontSize = "11px";
    for (let cell = 0; cell < data.rows * data.columns; ++cell)
      grid.appendChild(html("button", {})).onclick = () => select({cell});
    draw();
  }

  document.querySelectorAll(".dashboard").forEach(mount);
})();
