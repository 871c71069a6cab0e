// Replaces a page's clocks and timers with ones that only the test advances, so that the page's
// time limits do not depend on the machine's speed. The network stays real.
(() => {
  const realTimeout = setTimeout;
  const realFetch = fetch;
  const timers = new Map();
  let lastId = 0;
  let wall = Date.now();
  let monotonic = 0;

  const addTimer = (run, delay, period) => {
    timers.set(++lastId, { run, due: monotonic + Math.max(delay, 0), period });
    return lastId;
  };
  Date.now = () => wall;
  performance.now = () => monotonic;
  window.setTimeout = (run, delay = 0) => addTimer(run, delay);
  window.setInterval = (run, period) => addTimer(run, period, period);
  window.clearTimeout = (id) => timers.delete(id);

  const STEP = 250;
  const yieldToPage = () => new Promise((resolve) => realTimeout(resolve));

  async function step() {
    wall += STEP;
    monotonic += STEP;
    for (const [id, timer] of [...timers]) {
      if (timer.due > monotonic || !timers.has(id)) continue;
      if (timer.period) timer.due += timer.period;
      else timers.delete(id);
      timer.run();
      await yieldToPage();
    }
  }

  let lastRequest = Promise.resolve();
  window.fetch = (...request) => {
    clock.requests++;
    const response = realFetch(...request).then(async (received) => {
      const text = await received.text();
      return { ok: received.ok, text: async () => text };
    });
    lastRequest = response.catch(() => {}).then(yieldToPage);
    return response;
  };

  window.clock = {
    requests: 0,

    // Advances the time without waiting for the network.
    async advance(millis) {
      for (let passed = 0; passed < millis; passed += STEP) await step();
    },

    // Advances the time until the page sends a request, waits for its result, and returns the
    // milliseconds that have passed.
    async nextUpdate() {
      const before = { requests: clock.requests, monotonic };
      while (clock.requests === before.requests) {
        if (monotonic - before.monotonic > 120000) throw new Error("the page sends no request");
        await step();
      }
      await lastRequest;
      return monotonic - before.monotonic;
    },

    // A sleeping phone runs no timers, and its monotonic clock stands still.
    sleepAndWake(millis) {
      wall += millis;
      document.dispatchEvent(new Event("visibilitychange"));
    },
  };
})();
