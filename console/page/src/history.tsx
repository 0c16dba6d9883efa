// Charts of the history that the server keeps.

import { useState } from "preact/hooks";
import { clock, count, milliseconds, size } from "./format";
import { Panel } from "./parts";
import type { Update } from "./types";

/** In seconds, as in history.py. */
const SPANS = { 300: "5 min", 3600: "1 hour", 86400: "24 hours" };
const WIDTH = 480;
const HEIGHT = 88;

interface Figure {
  name: string;
  label: string;
  text: (value: number) => string;
  /** The factor between two units, so that the top of the scale is a round number. */
  base?: number;
}

const rate = (value: number) => (value > 0 && value < 10 ? value.toFixed(1) : count(Math.round(value)));
const FIGURES: Figure[] = [
  { name: "writesPerS", label: "writes/s", text: rate },
  { name: "commitMs", label: "to commit", text: milliseconds },
  { name: "sizeBytes", label: "of data and history", text: size, base: 1024 },
  { name: "lag", label: "log entries behind", text: rate },
  { name: "diskBytes", label: "on its disk", text: size, base: 1024 },
];

export interface Span {
  seconds: number;
  choose: (seconds: number) => void;
}

export function History({ update, span }: { update: Update; span: Span }) {
  const { agesMs, series } = update.charts;
  const [pointed, setPointed] = useState<number | null>(null);
  // The axis is as long as the history, so that a young one is not squeezed into a corner.
  const lengthMs = Math.max(agesMs[0] ?? 0, 30_000);
  const places = agesMs.map((age) => 1 - age / lengthMs);
  const after = pointed === null ? -1 : places.findIndex((place) => place >= pointed);
  const at = after < 0 ? places.length - 1 : after;
  const choices = (
    <span class="spans" role="group" aria-label="Time span">
      {Object.entries(SPANS).map(([seconds, title]) => (
        <button key={seconds} type="button" class="quiet" aria-pressed={+seconds === span.seconds} onClick={() => span.choose(+seconds)}>
          {title}
        </button>
      ))}
    </span>
  );
  return (
    <Panel title="History" aside={choices}>
      <div class="charts">
        {FIGURES.filter((figure) => figure.name in series).map((figure) => {
          const values = series[figure.name]!;
          const value = values[at] ?? null;
          return (
            <figure key={figure.name}>
              <figcaption>
                <b>{value === null ? "–" : figure.text(value)}</b> {figure.label} {at >= 0 && <small>at {clock(update.atMs - agesMs[at]!)}</small>}
              </figcaption>
              <Chart figure={figure} values={values} places={places} cursor={pointed === null ? undefined : places[at]} point={setPointed} />
              <div class="axis">
                <span>{clock(update.atMs - lengthMs)}</span>
                <span>now</span>
              </div>
            </figure>
          );
        })}
      </div>
    </Panel>
  );
}

/** A line with gaps where a value is null. Places go from 0 at the left to 1 at the right. */
function Chart(props: { figure: Figure; values: (number | null)[]; places: number[]; cursor?: number; point: (place: number | null) => void }) {
  const { figure, values, places } = props;
  const highest = Math.max(...values.map((value) => value ?? 0), 0);
  const top = ceiling(highest, figure.base ?? 1000);
  const y = (value: number) => (HEIGHT - 2 - (value / top) * (HEIGHT - 16)).toFixed(1);
  const runs: [string, string][][] = [];
  values.forEach((value, at) => {
    if (value === null) return;
    if (values[at - 1] == null) runs.push([]);
    runs.at(-1)!.push([(places[at]! * WIDTH).toFixed(1), y(value)]);
  });
  const follow = (event: PointerEvent) => {
    const box = (event.currentTarget as HTMLElement).getBoundingClientRect();
    props.point((event.clientX - box.left) / box.width);
  };
  return (
    <div class="chart" role="img" aria-label={`At most ${figure.text(highest)} ${figure.label}`} onPointerMove={follow} onPointerLeave={() => props.point(null)}>
      <svg viewBox={`0 0 ${WIDTH} ${HEIGHT}`} preserveAspectRatio="none" aria-hidden="true">
        <path class="grid" d={`M0 ${y(top)}H${WIDTH}M0 ${y(top / 2)}H${WIDTH}M0 ${y(0)}H${WIDTH}`} />
        <path class="area" d={runs.map((run) => `M${run[0]![0]},${y(0)}L${run.join(" ")}V${y(0)}Z`).join("")} />
        <path class="line" d={runs.map((run) => `M${run[0]}L${run.join(" ")}`).join("")} />
        {props.cursor !== undefined && <path class="cursor" d={`M${props.cursor * WIDTH} ${y(top)}V${y(0)}`} />}
      </svg>
      <span class="top">{figure.text(top).replace(".0", "")}</span>
    </div>
  );
}

/** The next round number in its unit: 1, 2 or 5 times a power of ten. */
function ceiling(value: number, base: number): number {
  if (value <= 1) return 1;
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  return unit * ([1, 2, 5, 10, 20, 50, 100, 200, 500].find((step) => step * unit >= value) ?? base);
}
