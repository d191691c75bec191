// What the charts draw besides their lines: extremes, non-finite values and markers.

/**
 * Shades the range between each point's extremes, and the intervals in which values were not finite.
 * With `unsmoothed`, the band's outline is drawn too, which is the raw curve where a point has one value.
 */
export function drawRanges(u, points, stroke, bad, unsmoothed = false) {
  const { ctx, bbox } = u;
  const left = ({ x }) => u.valToPos(x, "x", true);
  const top = (value) => Math.min(u.valToPos(Math.max(value, u.scales.y.min), "y", true), bbox.top + bbox.height);
  ctx.save();
  ctx.beginPath();
  ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
  ctx.clip();
  Object.assign(ctx, { fillStyle: stroke, strokeStyle: stroke, lineWidth: devicePixelRatio, lineJoin: "round", globalAlpha: 0.22 });
  for (const run of runsOf(points, ({ y }) => y !== null)) {
    ctx.beginPath();
    for (const point of run) ctx.lineTo(left(point), top(point.high));
    for (const point of [...run].reverse()) ctx.lineTo(left(point), top(point.low));
    ctx.fill();
    if (unsmoothed || run.some(({ low, high }) => low < high)) ctx.stroke(); // a spike may be narrower than a pixel
  }
  Object.assign(ctx, { fillStyle: bad, globalAlpha: 0.2 });
  for (const run of runsOf(points, ({ nonFinite }) => nonFinite > 0)) {
    ctx.fillRect(left(run[0]) - devicePixelRatio, bbox.top, left(run.at(-1)) - left(run[0]) + 2 * devicePixelRatio, bbox.height);
  }
  ctx.restore();
}

/** Splits out the runs of consecutive points that pass `test`. */
function runsOf(points, test) {
  const runs = [];
  points.forEach((point, i) => {
    if (test(point)) (i && test(points[i - 1]) ? runs.at(-1) : runs[runs.push([]) - 1]).push(point);
  });
  return runs;
}

export const LABEL_HEIGHT = 14;

/** Draws a vertical line at each marker's x. Its id, if it has one, goes into the `row` above. Earlier markers' ids take precedence. */
export function drawMarkers(u, markers, stroke, row = 0) {
  const { ctx, bbox } = u;
  ctx.save();
  Object.assign(ctx, { strokeStyle: stroke, fillStyle: stroke, lineWidth: 1, textAlign: "center", textBaseline: "bottom", font: `bold ${11 * devicePixelRatio}px sans-serif` });
  ctx.setLineDash([3, 3]);
  ctx.beginPath();
  const labelled = [];
  for (const marker of markers.filter(({ x }) => x >= u.scales.x.min && x <= u.scales.x.max)) {
    const x = Math.round(u.valToPos(marker.x, "x", true)) + 0.5;
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    if (marker.id && labelled.every((other) => Math.abs(x - other) > 16 * devicePixelRatio)) {
      ctx.fillText(marker.id, x, bbox.top - 3 - row * LABEL_HEIGHT * devicePixelRatio);
      labelled.push(x);
    }
  }
  ctx.globalAlpha = 0.55;
  ctx.stroke();
  ctx.restore();
}
