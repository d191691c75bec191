// The filter of the log viewer.

import { address, route, setParameters } from "./address.js";
import { useState } from "./html.js";
import { now, over } from "./store.js";

/** A rank's log. That of a job which has ended names the attempt, as the copies of evidence.js do. */
export const logAddress = (rank) => `${address(now.value.job, "log")}?${over.value ? `attempt=${now.value.attempt}&` : ""}rank=${rank}`;

/** The typed ranks as `zrun logs --rank` takes them. The page itself writes ranges with a dash, and typing may be under way. */
export const rankList = (typed) => typed.replaceAll("–", "-").replace(/(\d)\s+(?=\d)/g, "$1,").replace(/\s/g, "").replace(/[,-]$/, "");

/** The filter that an address's parameters describe. */
export function choicesIn(query) {
  const texts = Object.fromEntries(["rank", "attempt", "level", "grep"].map((name) => [name, query.get(name) ?? ""]));
  return { ...texts, first: query.has("first"), start: query.has("start") };
}

/** The user's choices are in the address. How the lines are fetched, such as after a pause in typing, is not. */
export function useFilter() {
  const [fetching, setFetching] = useState({});
  const setFilter = ({ typed, tail, reloads, ...choices }) => {
    setFetching({ typed, tail, reloads });
    setParameters(choices);
  };
  return [{ ...choicesIn(route.value.query), ...fetching }, setFilter];
}
